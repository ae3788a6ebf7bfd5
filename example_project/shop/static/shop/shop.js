// Polls the order list while one of their jobs is unfinished, and stops when all have finished.
"use strict";
(() => {
  const live = document.getElementById("live");
  const news = document.getElementById("news");
  const POLL_INTERVAL = 1000; // milliseconds between a response and the next request
  const MAX_POLL_INTERVAL = 15000; // the longest pause while the shop cannot be reached
  let pause = POLL_INTERVAL;

  const list = () => document.getElementById("newest-orders");
  const unfinished = () => list().dataset.unfinished === "yes";

  const states = () =>
    new Map(Array.from(list().querySelectorAll(".job"), (job) => [job.id, job.dataset.state]));

  // Tell screen readers only what has changed.
  const announceChanges = (before) => {
    const changes = Array.from(list().querySelectorAll(".job"))
      .filter((job) => before.get(job.id) !== job.dataset.state)
      .map((job) => `${job.dataset.what}: ${job.dataset.state}.`);
    if (changes.length) news.textContent = changes.join(" ");
  };

  // Patch only the nodes that differ, which preserves focus and selection.
  const morph = (old, fresh) => {
    if (old.isEqualNode(fresh)) return;
    if (old.nodeName !== fresh.nodeName || old.id !== fresh.id) return old.replaceWith(fresh);
    if (old.nodeType === Node.TEXT_NODE) return void (old.data = fresh.data);
    for (const { name } of [...old.attributes]) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
    for (const { name, value } of fresh.attributes) old.setAttribute(name, value);
    let place = old.firstChild;
    for (const child of [...fresh.childNodes]) {
      const same = child.id ? [...old.children].find((one) => one.id === child.id) : !place?.id && place;
      if (!same) {
        old.insertBefore(child, place);
        continue;
      }
      if (same !== place) old.insertBefore(same, place);
      place = same.nextSibling;
      morph(same, child);
    }
    while (place) {
      const next = place.nextSibling;
      place.remove();
      place = next;
    }
  };

  // If the update removes the focused button, move the focus to its card.
  const updateList = (fresh) => {
    const focused = document.activeElement;
    const card = live.contains(focused) ? focused.closest(".card")?.id : null;
    morph(list(), fresh);
    if (card && !focused.isConnected) document.getElementById(card)?.focus({ preventScroll: true });
  };

  const refresh = async () => {
    const response = await fetch(live.dataset.url, { cache: "no-store", signal: AbortSignal.timeout(10000) });
    if (!response.ok) throw new Error(`the shop answered ${response.status}`);
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    const before = states();
    updateList(page.getElementById("newest-orders"));
    announceChanges(before);
  };

  const poll = async () => {
    if (!unfinished()) return;
    if (!document.hidden) {
      try {
        await refresh();
        pause = POLL_INTERVAL;
      } catch {
        pause = Math.min(2 * pause, MAX_POLL_INTERVAL);
        document.getElementById("pace").textContent = "The shop cannot be reached. Trying again.";
      }
    }
    setTimeout(poll, pause);
  };

  document.documentElement.classList.add("scripted");
  setTimeout(poll, POLL_INTERVAL);
})();
