// Follows the job of each {% backwave_progress %}. As a custom element it also works in HTML that arrives later.
"use strict";

if (!customElements.get("backwave-progress")) {
  const FIRST_WAIT = 1000, LONGEST_WAIT = 10000;

  customElements.define("backwave-progress", class extends HTMLElement {
    #wait = FIRST_WAIT;
    #timer;
    #last;

    connectedCallback() {
      clearTimeout(this.#timer);
      if (this.dataset.url) this.#timer = setTimeout(() => this.#ask(), this.#wait);
    }

    async #ask() {
      if (!this.isConnected) return;
      this.#wait = Math.min(this.#wait * 1.2, LONGEST_WAIT); // until something changes
      try {
        if (!document.hidden) await this.#receive(await fetch(this.dataset.url));
      } catch {
        this.#wait = LONGEST_WAIT;
      }
      this.connectedCallback();
    }

    async #receive(response) {
      const text = await response.text(), job = JSON.parse(text);
      if (text === this.#last || !job.label) return;
      [this.#last, this.#wait] = [text, FIRST_WAIT];
      for (const part of this.querySelectorAll("[data-show]")) {
        const value = String(job[part.dataset.show] ?? "");
        if (part.textContent !== value) part.textContent = value;
      }
      if (!response.ok || job.finished) delete this.dataset.url;
      if (!response.ok) return;
      this.dataset.state = job.state;
      for (const bar of this.querySelectorAll("progress")) {
        if (job.percent === null) bar.removeAttribute("value");
        else bar.value = job.percent;
      }
      if (job.finished) {
        this.dispatchEvent(new CustomEvent("backwave:finished", { bubbles: true, detail: job }));
        if ("reload" in this.dataset) location.reload();
      }
    }
  });
}
