/** Line icons on a grid of 16 by 16. */

const PATHS = {
  cluster: "M6 2h4v4H6zM1.5 10h4v4h-4zM10.5 10h4v4h-4zM8 6v2M3.5 10V8h9v2",
  topics: "M2 4h12M2 8h12M2 12h7",
  groups:
    "M6 7.5a2.5 2.5 0 1 0 0-5a2.5 2.5 0 0 0 0 5M1.5 14a4.5 4 0 0 1 9 0M11 3a2.3 2.3 0 0 1 0 4.4M12.5 10.5a4 4 0 0 1 2 3.5",
  streams: "M1.5 8h3l2-5l3 10l2-5h3",
  tables: "M2 3h12v10H2zM2 6.5h12M6.5 6.5V13",
  locks: "M3.5 7h9v7h-9zM5.5 7V4.5a2.5 2.5 0 0 1 5 0V7",
  clients: "M2 3h12v8H2zM8 11v3M5 14h6",
};

/** @param {keyof typeof PATHS} name */
export function icon(name) {
  const namespace = "http://www.w3.org/2000/svg";
  const picture = document.createElementNS(namespace, "svg");
  picture.setAttribute("viewBox", "0 0 16 16");
  picture.setAttribute("aria-hidden", "true");
  picture.appendChild(document.createElementNS(namespace, "path")).setAttribute("d", PATHS[name]);
  return picture;
}
