/** Builds and updates elements. A string always becomes a text node, never markup. */

/** @typedef {import("./types.js").Content} Content */
/** @typedef {Record<string, string | number | boolean | null | undefined | EventListener>} Attributes */

/**
 * Returns a new element. A function is the listener of an attribute such as `onclick`.
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Attributes} attributes
 * @param {Content[]} content
 */
export function h(tag, attributes = {}, ...content) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") {
      Object.assign(element, { [name]: value });
    } else if (value !== false && value !== null && value !== undefined) {
      element.setAttribute(name, value === true ? "" : String(value));
    }
  }
  element.append(...nodesOf(content));
  return element;
}

/**
 * Makes the children of `parent` equal to `content`. Nodes that exist already stay in place, and
 * with them the focus, the selection and the scroll position. `data-key` identifies an element
 * among its siblings; the others are matched in order.
 * @param {Element} parent
 * @param {Content[]} content
 */
export function update(parent, ...content) {
  updateChildren(parent, nodesOf(content));
}

/**
 * @param {Content} content
 * @returns {Node[]}
 */
function nodesOf(content) {
  if (!content) return [];
  if (typeof content === "string") return [new Text(content)];
  return content instanceof Node ? [content] : content.flatMap(nodesOf);
}

/**
 * @param {Node} parent
 * @param {Node[]} wanted
 */
function updateChildren(parent, wanted) {
  const unused = Map.groupBy([...parent.childNodes], identity);
  const nodes = wanted.map((node) => {
    const present = unused.get(identity(node))?.shift();
    if (present && present !== node) updateNode(present, node);
    return present ?? node;
  });
  for (const node of [...unused.values()].flat()) node.remove();
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/** @param {Node} node */
function identity(node) {
  const key = node instanceof Element ? node.getAttribute("data-key") : null;
  return `${node.nodeName} ${key ?? ""}`;
}

/**
 * @param {Node} present
 * @param {Node} wanted
 */
function updateNode(present, wanted) {
  if (present instanceof Element && wanted instanceof Element) {
    for (const name of present.getAttributeNames()) {
      if (!wanted.hasAttribute(name)) present.removeAttribute(name);
    }
    for (const { name, value } of wanted.attributes) {
      if (present.getAttribute(name) !== value) present.setAttribute(name, value);
    }
    if (present instanceof HTMLElement && wanted instanceof HTMLElement) {
      present.onclick = wanted.onclick;
    }
    updateChildren(present, [...wanted.childNodes]);
  } else if (present.nodeValue !== wanted.nodeValue && !isSelected(present)) {
    present.nodeValue = wanted.nodeValue;
  }
}

/** @param {Node} node */
function isSelected(node) {
  const selection = getSelection();
  return selection?.type === "Range" && selection.containsNode(node, true);
}
