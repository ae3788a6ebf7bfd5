// Refreshes the overview while somebody looks at it. There is never more than one request under way.
"use strict";
{
  const EVERY = 10000, LONGEST_WAIT = 300000, IDLE_AFTER = 900000;
  const byId = (id) => document.getElementById(id);
  const button = byId("bw-refresh"), note = byId("bw-refresh-note"), texts = note.dataset;
  let wait = EVERY, touchedAt = Date.now(), stopped = false;

  const say = (state) => {
    if (note.textContent !== texts[state]) note.textContent = texts[state];
    byId("bw-overview").classList.toggle("bw-stale", !["running", "stopped"].includes(state));
  };

  const inUse = (overview) =>
    overview.querySelector(":is(a, summary):focus, :focus-visible, details[open]") ||
    (!getSelection().isCollapsed && overview.contains(getSelection().anchorNode));

  const refresh = async () => {
    const response = await fetch(location.href, { headers: { "X-Backwave-Refresh": "1" }, redirect: "manual" });
    if (response.status >= 500) throw new Error(response.statusText);
    const fresh = new DOMParser().parseFromString(await response.text(), "text/html").getElementById("bw-overview");
    wait = fresh && !("cut" in fresh.dataset) ? EVERY : wait * 2;
    if (!fresh) return say("login");
    if (stopped || inUse(byId("bw-overview"))) return;
    const before = byId("bw-verdict").textContent;
    byId("bw-overview").replaceWith(fresh);
    if (byId("bw-verdict").textContent !== before) byId("bw-news").textContent = byId("bw-verdict").textContent;
    say("running");
  };

  const tick = async () => {
    try {
      if (stopped || document.hidden) return;
      // Or an open tab would keep its user logged in for ever.
      if (Date.now() - touchedAt > IDLE_AFTER) say("idle");
      else if (!inUse(byId("bw-overview"))) await refresh();
    } catch {
      wait *= 2;
      say("failed");
    } finally {
      wait = Math.min(wait, LONGEST_WAIT);
      setTimeout(tick, wait);
    }
  };

  for (const event of ["keydown", "pointerdown", "pointermove"]) addEventListener(event, () => (touchedAt = Date.now()));
  button.addEventListener("click", () => {
    stopped = !stopped;
    button.textContent = stopped ? texts.start : texts.stop;
    say(stopped ? "stopped" : "running");
  });
  button.hidden = false;
  say("running");
  setTimeout(tick, wait);
}
