// Converts between the XML of S3 and IAM and plain objects.
//
// An element without child elements is a string, and repeated elements are an array.

export function fromXml(element) {
  if (element.children.length === 0) return element.textContent;
  const object = {};
  for (const child of element.children) {
    const name = child.localName;
    const value = fromXml(child);
    if (!(name in object)) object[name] = value;
    else if (Array.isArray(object[name])) object[name].push(value);
    else object[name] = [object[name], value];
  }
  return object;
}

/** Writes an element. Undefined values are omitted. */
export function toXml(name, value) {
  if (value === undefined) return "";
  if (Array.isArray(value)) return value.map((item) => toXml(name, item)).join("");
  const content =
    typeof value === "object"
      ? Object.entries(value)
          .map(([child, item]) => toXml(child, item))
          .join("")
      : String(value).replace(/[&<>\0-\x1f]/g, (letter) => `&#${letter.charCodeAt(0)};`);
  return `<${name}>${content}</${name}>`;
}

/** Returns the occurrences of an element that may be absent or repeated. */
export function list(value) {
  return value === undefined ? [] : [value].flat();
}
