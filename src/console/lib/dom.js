// Builds DOM nodes. Strings always become text nodes, so no value is ever parsed as markup.

const SVG = "http://www.w3.org/2000/svg";

/**
 * Creates an element from a selector such as `button.primary`, optional attributes, and children.
 * Attributes named `on...` are event listeners, and `style` is an object of CSS properties.
 */
export function h(selector, ...content) {
  const [tag, ...classes] = selector.split(".");
  return populate(document.createElement(tag), classes, content);
}

/** Does the same as `h` for an SVG element. */
export function svg(selector, ...content) {
  const [tag, ...classes] = selector.split(".");
  return populate(document.createElementNS(SVG, tag), classes, content);
}

function populate(element, classes, content) {
  const attributes = content[0]?.constructor === Object ? content.shift() : {};
  for (const [name, value] of Object.entries(attributes)) {
    if (value === undefined || value === null || value === false) continue;
    if (name.startsWith("on")) {
      element.addEventListener(name.slice(2), value);
    } else if (name === "style") {
      Object.assign(element.style, value);
    } else {
      element.setAttribute(name, value === true ? "" : value);
    }
  }
  if (classes.length > 0) element.classList.add(...classes);
  return fill(element, content);
}

/** Replaces the children of an element. Arrays are flattened; null and booleans are skipped. */
export function fill(element, ...children) {
  const isShown = (child) => child !== undefined && child !== null && typeof child !== "boolean";
  element.replaceChildren(...children.flat(Infinity).filter(isShown));
  return element;
}

/** Returns the URL of a page, such as `href(["buckets", "docs"], { prefix: "in/" })`. */
export function href(path, query = {}) {
  const search = new URLSearchParams(Object.entries(query).filter(([, value]) => value)).toString();
  return `#/${path.map(encodeURIComponent).join("/")}${search && `?${search}`}`;
}

export function navigate(path, query) {
  location.hash = href(path, query);
}

/** Saves text as a file. */
export function saveFile(name, text) {
  const url = URL.createObjectURL(new Blob([text], { type: "application/octet-stream" }));
  h("a", { href: url, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(url), 60_000);
}

export function sleep(ms) {
  return new Promise((resolve) => setTimeout(resolve, ms));
}

/** Calls `update` periodically while the tab is visible, until `signal` aborts. */
export async function poll(signal, intervalMs, update) {
  for (await sleep(intervalMs); !signal.aborted; await sleep(intervalMs)) {
    if (!document.hidden) await update();
  }
}
