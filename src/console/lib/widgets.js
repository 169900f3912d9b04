// The components that pages are made of. A `tone` is `good`, `warning`, `bad` or `neutral`.

import { fill, h, href, poll } from "./dom.js";
import { icon } from "./icons.js";

const TOAST_MS = 6000;
const TONE_ICONS = { good: "check", warning: "alert", bad: "alert", neutral: "info" };

export function toast(message, tone = "good") {
  const element = h(`div.toast.${tone}`, icon(TONE_ICONS[tone]), h("span", message));
  const region = document.getElementById("toasts");
  region.append(element);
  if (region.children.length > 3) region.firstChild.remove();
  setTimeout(() => element.remove(), TOAST_MS);
}

/** Creates a button. It ignores clicks while `action` runs, and reports its failure. */
export function button(label, action, /** @type {Options} */ { kind, icon: name, isLabelHidden, ...attributes } = {}) {
  const onclick = async () => {
    if (element.ariaBusy) return;
    element.ariaBusy = "true";
    try {
      await action();
    } catch (error) {
      toast(error.message, "bad");
    } finally {
      element.ariaBusy = null;
    }
  };
  const naming = isLabelHidden && { "aria-label": label, title: label };
  const all = { type: "button", class: kind, onclick, ...naming, ...attributes };
  const element = h("button.button", all, name && icon(name), !isLabelHidden && label);
  return element;
}

export function iconButton(label, name, action) {
  return button(label, action, { kind: "quiet", icon: name, isLabelHidden: true });
}

export const link = (text, path, query) => h("a", { href: href(path, query) }, text);
export const badge = (text, tone = "neutral") => h(`span.badge.${tone}`, text);
export const actions = (...buttons) => h("div.actions", buttons);
export const muted = (...content) => h("span.muted", content);
export const codeBlock = (text) => h("pre", { tabindex: 0 }, text);

export function namedLink(iconName, text, path, query) {
  return h("a.named", { href: href(path, query) }, icon(iconName), h("span", text));
}

/** Creates the heading of a page. `trail` holds links to the pages above it. */
export function pageHeader(/** @type {Options} */ { title, subtitle, trail = [], buttons = [] }) {
  const breadcrumbs = trail.length > 0 && h("nav.trail", { "aria-label": "Breadcrumbs" }, trail);
  const text = h("div", breadcrumbs, h("h1", { tabindex: -1 }, title), subtitle && h("p.muted", subtitle));
  return h("header.page-header", text, actions(buttons));
}

export function card(/** @type {Options} */ { title, subtitle, buttons = [] }, ...content) {
  const text = h("div", h("h2", title), subtitle && h("p.muted", subtitle));
  return h("section.card", { "aria-label": title }, title && h("header", text, actions(buttons)), content);
}

export function notice(tone, ...content) {
  return h(`div.notice.${tone}`, { role: tone === "bad" && "alert" }, icon(TONE_ICONS[tone]), h("div", content));
}

export function empty(iconName, title, ...content) {
  return h("div.empty", icon(iconName), h("strong", title), content.length > 0 && h("p", content));
}

export function failure(error) {
  return error.status === 403 ? empty("lock", "Access denied", error.message) : notice("bad", error.message);
}

/**
 * Shows the result of `load(reload)`, or its error. The element has the method `reload`, which
 * keeps the old content until the new one is ready.
 */
export function panel(load) {
  const element = h("div.panel", h("p.loading", "Loading…"));
  let generation = 0;
  element.reload = async () => {
    const current = ++generation;
    element.ariaBusy = "true";
    const content = await load(element.reload).catch(failure);
    if (current !== generation) return;
    const controls = () => [...element.querySelectorAll("a, button, input, select, textarea")];
    const focused = controls().indexOf(document.activeElement);
    fill(element, content).ariaBusy = null;
    if (focused >= 0)
      controls()
        .slice(0, focused + 1)
        .at(-1)
        ?.focus({ preventScroll: true });
  };
  element.reload();
  return element;
}

/** Creates a panel that reloads periodically, except while the user is working with it. */
export function livePanel(signal, intervalMs, load) {
  const element = panel(load);
  const hasSelection = () => !getSelection().isCollapsed && element.contains(getSelection().anchorNode);
  const isInUse = () => document.querySelector("dialog[open]") || element.matches(":active") || hasSelection();
  poll(signal, intervalMs, () => isInUse() || element.reload());
  return element;
}

/**
 * Creates a table. A column is `[heading, cell(row), classes]`, where the class `number` aligns it
 * to the right, `optional` hides it on narrow screens, and `controls` holds buttons.
 */
export function table(columns, rows, whenEmpty) {
  if (rows.length === 0 && whenEmpty) return typeof whenEmpty === "string" ? h("p.muted", whenEmpty) : whenEmpty;
  const shown = columns.filter(Boolean);
  const heading = ([text, , classes]) =>
    h("th", { scope: "col", class: classes }, text || h("span.visually-hidden", "Actions"));
  const line = (row) =>
    h(
      "tr",
      shown.map(([, cell, classes]) => h("td", { class: classes }, cell(row))),
    );
  return h("div.table", h("table", h("thead", h("tr", shown.map(heading))), h("tbody", rows.map(line))));
}

/** Lists `[term, value]` pairs, except those without a value. */
export function facts(pairs) {
  const shown = pairs.filter(([, value]) => value || value === 0);
  return h(
    "dl.facts",
    shown.map(([term, value]) => [h("dt", term), h("dd", value)]),
  );
}

export function tile(label, value, ...details) {
  return h("div.tile", h("span.muted", label), h("strong", value), details);
}

/** Creates a bar. With `warns`, it changes color as it fills. */
export function meter(label, fraction, { warns = false } = {}) {
  const value = Math.min(Math.max(fraction || 0, 0), 1);
  const tone = warns && value >= 0.8 && (value >= 0.95 ? "bad" : "warning");
  return h("progress", { "aria-label": label, class: tone, max: 1, value });
}

/** Creates tabs from `[label, path]` pairs. */
export function tabs(entries, current) {
  const tab = ([label, path]) => h("a", { href: href(path), "aria-current": label === current && "page" }, label);
  return h("nav.tabs", { "aria-label": "Sections" }, entries.map(tab));
}

/** Shows a value with a button that copies it. */
export function copyField(label, value) {
  const input = h("input.mono", { readonly: true, value, "aria-label": label, onfocus: () => input.select() });
  const status = h("small", { role: "status" });
  const copy = async () => {
    input.focus();
    // The clipboard API is absent on plain HTTP.
    if (navigator.clipboard) await navigator.clipboard.writeText(value);
    else document.execCommand("copy");
    fill(status, "Copied");
  };
  const copyButton = button(`Copy ${label.toLowerCase()}`, copy, { icon: "copy", isLabelHidden: true });
  return h("div.field", h("span.label", label), h("div.joined", input, copyButton), status);
}
