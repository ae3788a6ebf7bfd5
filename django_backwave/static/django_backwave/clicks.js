// Keeps the second click of a double click from submitting a form. It may land on the next page, and even on
// another button, where the server would take it for a new click. Browsers count clicks across pages.
"use strict";
addEventListener("click", (event) => {
  const button = event.target.closest?.("button, input");
  if (event.detail > 1 && button?.form && ["submit", "image"].includes(button.type)) {
    event.preventDefault();
    event.stopPropagation();
  }
}, true);
