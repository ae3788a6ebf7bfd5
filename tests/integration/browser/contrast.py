"""Contrasts as WCAG defines them, computed from the colours that the browser has laid out."""

#: A canvas reads every notation of a colour, and blends those that are partly transparent.
COLOURS = """
for (const each of document.getAnimations()) if (each instanceof CSSTransition) each.finish();
const pen = document.createElement("canvas").getContext("2d", { willReadFrequently: true });
const behind = (element) =>
  element ? [...behind(element.parentElement), getComputedStyle(element).backgroundColor] : ["white"];
const luminance = (layers) => {
  for (const colour of layers) { pen.fillStyle = colour; pen.fillRect(0, 0, 1, 1); }
  const [red, green, blue] = [...pen.getImageData(0, 0, 1, 1).data]
    .map((value) => value / 255)
    .map((value) => value <= 0.04045 ? value / 12.92 : ((value + 0.055) / 1.055) ** 2.4);
  return 0.2126 * red + 0.7152 * green + 0.0722 * blue;
};
const contrast = (colour, ground) => {
  const both = [luminance([...behind(ground), colour]), luminance(behind(ground))];
  return (Math.max(...both) + 0.05) / (Math.min(...both) + 0.05);
};
const shown = (css) => {
  const found = [...document.querySelectorAll(css)].filter((each) => each.checkVisibility());
  if (!found.length) throw new Error(`nothing to measure: ${css}`);
  return found;
};
"""


def low_contrast_elements(browser, css, measure, least):
    """Return the elements for which an expression of `each` and its `style` is below a contrast."""
    return browser.script(f"""{COLOURS}
        return shown({css!r}).flatMap((each) => {{
          const style = getComputedStyle(each), ratio = {measure};
          return ratio < {least} ? [`${{ratio.toFixed(2)}} ${{each.outerHTML.slice(0, 100)}}`] : [];
        }})""")


def low_contrast_texts(browser, within):
    has_text = "[...each.childNodes].some((node) => node.nodeType === Node.TEXT_NODE && node.data.trim())"
    return low_contrast_elements(
        browser, f"{within} :not(svg *, progress)", f"{has_text} ? contrast(style.color, each) : 21", 4.5
    )


def low_contrast_focus_rings(browser, css):
    ring = "style.outlineStyle === 'none' ? 1 : contrast(style.outlineColor, each.parentElement)"
    return low_contrast_elements(browser, css, f"(each.focus({{ focusVisible: true }}), {ring})", 3)


def low_contrast_borders(browser, css):
    border = "parseFloat(style.borderTopWidth) ? contrast(style.borderTopColor, each.parentElement) : 1"
    return low_contrast_elements(browser, css, border, 3)


def low_contrast_bars(browser):
    """Return the bars whose full part does not stand out, or whose empty part does."""
    full = low_contrast_elements(
        browser, "progress", "style.appearance === 'none' ? contrast(style.color, each) : 1", 3
    )
    return full + low_contrast_elements(
        browser, "progress", "1 / contrast(style.backgroundColor, each.parentElement)", 0.7
    )
