// Lets a job's page follow the log of its latest attempt, and says so when it no longer does.
"use strict";
{
  const GIVE_UP_AFTER = 60000, MOST_FAILURES = 5, IDLE_AFTER = 900000;
  let latest = document.getElementById("bw-latest");
  const { url, stopped, hasMessages } = latest.dataset;
  let every, touchedAt = Date.now(), hasTyped = false, failures = 0;

  const toEnd = (log) => { log.scrollTop = log.scrollHeight; };
  const isSelecting = () => !getSelection().isCollapsed;

  const stop = () => {
    const note = Object.assign(document.createElement("p"), { className: "bw-next", textContent: stopped });
    note.setAttribute("role", "status");
    latest.before(note);
  };

  // Whoever has scrolled up to read stays there.
  const show = (part) => {
    const log = latest.querySelector(".bw-log"), fresh = part.querySelector(".bw-log");
    if (log && fresh) {
      const isAtEnd = log.scrollHeight - log.scrollTop - log.clientHeight < 20;
      if (log.textContent !== fresh.textContent) log.replaceChildren(...fresh.childNodes);
      if (isAtEnd) toEnd(log);
    } else if (fresh) {
      latest.querySelector(".bw-log-part").replaceWith(part);
      toEnd(fresh);
    }
  };

  const ask = async (address) => {
    const response = await fetch(address, { redirect: "manual", signal: AbortSignal.timeout(GIVE_UP_AFTER) });
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    return page.getElementById("bw-latest");
  };

  // A reload would remove the messages, such as "The job is requeued", before they can be read.
  const renewPage = async () => {
    if (hasMessages === undefined) return location.reload();
    const fresh = await ask(location.href).catch(() => null);
    const [oldPart, freshPart] = [latest, fresh].map((each) => each?.closest("#content-main"));
    if (!oldPart || !freshPart || hasTyped) return stop();
    oldPart.replaceWith(freshPart);
    latest = fresh;
    follow();
  };

  const follow = () => {
    every = latest.dataset.every;
    document.querySelectorAll(".bw-log").forEach(toEnd);
    if (every) setTimeout(tick, every * 1000);
  };

  const tick = async () => {
    // Or an open tab would keep its user logged in for ever.
    if (Date.now() - touchedAt > IDLE_AFTER && !document.hidden) return stop();
    if (!document.hidden && !isSelecting()) {
      const fresh = await ask(url).catch(() => null);
      failures = fresh ? 0 : failures + 1;
      if (failures >= MOST_FAILURES) return stop();
      // All of the page is out of date then, but what was typed into a form must not be lost.
      // A page that shows a refused form counts as typed, and a reload would send that form again.
      if (fresh && fresh.dataset.stage !== latest.dataset.stage) {
        return hasTyped || document.querySelector(".bw-job[data-refused]") ? stop() : renewPage();
      }
      if (fresh?.querySelector(".bw-log-part") && !isSelecting()) show(fresh.querySelector(".bw-log-part"));
      if (fresh) every = fresh.dataset.every;
    }
    if (every) setTimeout(tick, every * 1000);
  };

  for (const event of ["keydown", "pointerdown", "pointermove", "wheel", "visibilitychange"]) {
    document.addEventListener(event, () => { touchedAt = Date.now(); }, { passive: true });
  }
  document.addEventListener("input", () => { hasTyped = true; });
  document.addEventListener("toggle", (event) => event.target.querySelectorAll(".bw-log").forEach(toEnd), true);
  follow();
}
