// Forms and modal dialogs.

import { fill, h } from "./dom.js";
import { button, iconButton, notice, toast } from "./widgets.js";

let lastId = 0;
const newId = () => `control-${++lastId}`;

function controlOf(/** @type {Options} */ { type = "text", value = "", options, suggestions, ...attributes }) {
  if (options) {
    const option = (entry) => {
      const [key, text] = Array.isArray(entry) ? entry : [entry, entry];
      return h("option", { value: key, selected: String(key) === String(value) }, text);
    };
    return h("select", attributes, options.map(option));
  }
  if (type === "checkbox") return h("input", { type, checked: Boolean(value), ...attributes });
  const plain = { spellcheck: "false", autocapitalize: "off", autocomplete: "off", ...attributes };
  if (type === "textarea") return h("textarea.mono", { rows: 4, ...plain }, value);
  const choices =
    suggestions &&
    h(
      "datalist",
      { id: newId() },
      suggestions.map((value) => h("option", { value })),
    );
  return [h("input", { type, value, list: choices?.id, ...plain }), choices];
}

/**
 * Creates a labeled control. `options` makes it a select, of values or `[value, text]` pairs.
 * Unknown settings become attributes.
 */
export function field(name, label, /** @type {Options} */ { hint, ...settings } = {}) {
  const id = newId();
  const control = controlOf({ id, name, "aria-describedby": hint && `${id}-hint`, ...settings });
  const text = [h("label.label", { for: id }, label), hint && h("small", { id: `${id}-hint` }, hint)];
  if (settings.type === "checkbox") return h("div.check", control, h("div", text));
  return h("div.field", text[0], control, text[1]);
}

export const checkbox = (name, label, value, hint) => field(name, label, { type: "checkbox", value, hint });
export const fieldRow = (...fields) => h("div.field-row", fields);

/** Returns a form's values by name. A name that ends in `[]` collects an array. */
function valuesOf(element) {
  const values = {};
  for (const control of [...element.elements].filter((control) => control.name)) {
    const value = control.type === "checkbox" ? control.checked : control.value;
    if (control.name.endsWith("[]")) (values[control.name.slice(0, -2)] ??= []).push(value);
    else values[control.name] = value;
  }
  return values;
}

/** Creates a form that calls `submit(values)`, and shows its error or the message `done`. */
export function form(/** @type {Options} */ { label = "Save", kind, done, submit, buttons }, ...fields) {
  const problem = h("div.problem");
  const submitButton = h("button.button", { type: "submit", class: kind }, label);
  const onsubmit = async (event) => {
    event.preventDefault();
    if (submitButton.ariaBusy) return;
    submitButton.ariaBusy = "true";
    fill(problem);
    try {
      await submit(valuesOf(element));
      if (done) toast(done);
    } catch (error) {
      fill(problem, notice("bad", error.message));
    } finally {
      submitButton.ariaBusy = null;
    }
  };
  const element = h("form", { onsubmit }, fields, problem, h("div.actions", buttons, submitButton));
  return element;
}

/** Opens a modal dialog whose content is `build(close)`. */
export function openDialog(title, build) {
  const close = () => element.close();
  const header = h("header", h("h2", title), iconButton("Close", "close", close));
  const element = h("dialog", { "aria-label": title, onclose: () => element.remove() }, header, build(close));
  document.body.append(element);
  element.showModal();
  element.querySelector("input, select, textarea, form button")?.focus();
}

/** Opens a form in a dialog. After `submit` succeeds, it closes and calls `then(result)`. */
export function formDialog(/** @type {Options} */ { title, kind = "primary", submit, then, ...settings }, ...fields) {
  openDialog(title, (close) => {
    const submitAndClose = async (values) => {
      const result = await submit(values);
      close();
      then?.(result);
    };
    return form({ ...settings, kind, submit: submitAndClose, buttons: button("Cancel", close) }, fields);
  });
}

/** Asks before a destructive action. */
export function confirmDialog(/** @type {Options} */ { text, label = "Delete", ...settings }, ...fields) {
  formDialog({ kind: "danger", label, ...settings }, h("p", text), fields);
}

/** Creates an editable list of tags, which `tagsOf` reads from the form's values. */
export function tagFields(tags) {
  const row = ({ Key = "", Value = "" }) => {
    const element = h(
      "div.joined",
      h("input", { name: "tagKeys[]", value: Key, required: true, placeholder: "Key", "aria-label": "Tag key" }),
      h("input", { name: "tagValues[]", value: Value, placeholder: "Value", "aria-label": "Tag value" }),
      iconButton("Remove tag", "close", () => {
        element.remove();
        addButton.focus();
      }),
    );
    return element;
  };
  const add = () => {
    const element = row({});
    addButton.before(element);
    element.firstChild.focus();
  };
  const addButton = button("Add tag", add, { kind: "quiet", icon: "plus" });
  return h("div.tag-fields", tags.map(row), addButton);
}

export function tagsOf({ tagKeys = [], tagValues }) {
  return tagKeys.map((Key, i) => ({ Key, Value: tagValues[i] }));
}
