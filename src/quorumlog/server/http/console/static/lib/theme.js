/** Light or dark: as the system is, or as the user has chosen in this browser. */

import { h, update } from "./dom.js";

const STORED = "quorumlog-theme";
const THEMES = ["Auto", "Light", "Dark"];

export function applyTheme() {
  document.documentElement.dataset.theme = localStorage.getItem(STORED) ?? "auto";
}

export function themeSwitch() {
  const element = h("fieldset", { class: "segments", "aria-label": "Theme" });
  /** @param {string} title */
  const button = (title) => {
    const onclick = () => {
      localStorage.setItem(STORED, title.toLowerCase());
      applyTheme();
      update(element, THEMES.map(button));
    };
    const isChosen = document.documentElement.dataset.theme === title.toLowerCase();
    return h("button", { type: "button", "aria-pressed": String(isChosen), onclick }, title);
  };
  update(element, THEMES.map(button));
  return element;
}
