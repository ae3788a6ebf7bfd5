// Refreshes the overview, and says so whenever it does not. There is never more than one request under way.
"use strict";
{
  const EVERY = 10000, GIVE_UP_AFTER = 60000, LONGEST_WAIT = 300000, IDLE_AFTER = 900000;
  const byId = (id) => document.getElementById(id);
  const button = byId("bw-refresh"), note = byId("bw-refresh-note"), texts = note.dataset;
  let wait = EVERY, touchedAt = Date.now(), stopped = false, asking = false, timer;

  // Why the page does not ask now, if there is a reason.
  const hindrance = () => {
    if (stopped) return "stopped";
    if (document.hidden) return "hidden";
    // Or an open tab would keep its user logged in for ever.
    if (!("unattended" in texts) && Date.now() - touchedAt > IDLE_AFTER) return "idle";
    if (!getSelection().isCollapsed && getSelection().containsNode(byId("bw-overview"), true)) return "selected";
  };

  const say = (state) => {
    if (note.textContent !== texts[state]) note.textContent = texts[state];
    texts.state = state;
    byId("bw-overview").classList.toggle("bw-stale", ["idle", "failed", "login"].includes(state));
  };

  // Returns a function that finds the same element in a new overview.
  const twin = (element) => {
    const part = element.closest("section[id], #bw-overview").id;
    const alike = () => [...(byId(part)?.querySelectorAll(element.tagName) ?? [])].filter(
      (each) => each.className === element.className && each.getAttribute("href") === element.getAttribute("href"),
    );
    const place = alike().indexOf(element);
    return () => alike()[place];
  };

  // What is open, scrolled or focused stays so.
  const show = (fresh) => {
    const old = byId("bw-overview"), before = byId("bw-verdict").textContent;
    const opened = [...old.querySelectorAll("details[open]")].map(twin);
    const scrolled = [...old.querySelectorAll(".bw-scroll")].map((each) => [twin(each), each.scrollLeft]);
    const focused = old.contains(document.activeElement) ? twin(document.activeElement) : () => null;
    old.replaceWith(fresh);
    for (const find of opened) find()?.setAttribute("open", "");
    for (const [find, left] of scrolled) find()?.scrollTo({ left });
    focused()?.focus({ preventScroll: true });
    if (byId("bw-verdict").textContent !== before) byId("bw-news").textContent = byId("bw-verdict").textContent;
  };

  // Returns the state that follows.
  const refresh = async () => {
    const response = await fetch(location.href, {
      headers: { "X-Backwave-Refresh": "1" },
      redirect: "manual",
      signal: AbortSignal.timeout(GIVE_UP_AFTER),
    });
    if (response.type === "opaqueredirect" || [401, 403].includes(response.status)) return "login";
    if (!response.ok) return "failed";
    const fresh = new DOMParser().parseFromString(await response.text(), "text/html").getElementById("bw-overview");
    if (!fresh) return "login";
    if (!hindrance()) show(fresh);
    return "cut" in fresh.dataset ? "slow" : "running";
  };

  const overdue = () => say(hindrance() ?? "failed");

  const tick = async () => {
    if (asking) return;
    clearTimeout(timer);
    let state = hindrance();
    if (!state) {
      asking = true;
      timer = setTimeout(overdue, EVERY);
      state = await refresh().catch(() => "failed");
      clearTimeout(timer);
      asking = false;
      wait = state === "running" ? EVERY : Math.min(2 * wait, LONGEST_WAIT);
    }
    say(hindrance() ?? state);
    timer = setTimeout(tick, wait);
  };

  for (const event of ["keydown", "pointerdown", "pointermove"]) {
    addEventListener(event, () => {
      touchedAt = Date.now();
      if (texts.state === "idle") tick();
    });
  }
  document.addEventListener("visibilitychange", tick);
  button.addEventListener("click", () => {
    stopped = !stopped;
    button.textContent = stopped ? texts.start : texts.stop;
    if (stopped) say("stopped");
    else tick();
  });
  byId("bw-refresh-controls").hidden = false;
  say("running");
  timer = setTimeout(tick, wait);
}
