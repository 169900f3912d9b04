// The rules of a bucket: lifecycle, replication, notifications and CORS.
//
// S3 replaces a configuration as a whole. A form therefore edits a copy of the stored rule, and
// keeps the elements that it has no fields for.

import { getConfig, noneIfRefused, putConfig, services } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { checkbox, confirmDialog, field, fieldRow, formDialog } from "../lib/form.js";
import { count } from "../lib/format.js";
import { actions, badge, button, card, iconButton, panel, table } from "../lib/widgets.js";
import { list } from "../lib/xml.js";
import { bucketHeader } from "./buckets.js";

const STORAGE_CLASSES = ["STANDARD_IA", "INTELLIGENT_TIERING", "ONEZONE_IA", "GLACIER_IR", "GLACIER", "DEEP_ARCHIVE"];
const EVENTS = {
  "s3:ObjectCreated:*": "Object created",
  "s3:ObjectRemoved:*": "Object removed",
  "s3:ObjectTagging:*": "Tags changed",
  "s3:LifecycleExpiration:*": "Expired by a lifecycle rule",
};
const METHODS = ["GET", "HEAD", "PUT", "POST", "DELETE"];

const status = (isEnabled) => (isEnabled ? "Enabled" : "Disabled");
const enabledField = (rule) => checkbox("isEnabled", "Enabled", rule.Status !== "Disabled");
const nameField = (value) => field("name", "Name", { value, maxlength: 255, required: true });
const nameCell = (rule) =>
  h("div.inline", rule.ID ?? rule.Id ?? "Unnamed", rule.Status === "Disabled" && badge("Disabled"));
const daysField = (name, label, value, min = 1) =>
  field(name, label, { type: "number", min, value, placeholder: "Never" });
const words = (text) => text.split(/[\s,]+/).filter(Boolean);
/** @returns {Promise<Schemas["TierList"]["tiers"]>} */
const loadTiers = () => services("GET", "/-/v1/tiers").then(({ tiers }) => tiers, noneIfRefused);
/** @returns {Promise<Schemas["RemoteList"]["remotes"]>} */
const loadRemotes = () => services("GET", "/-/v1/remotes").then(({ remotes }) => remotes, noneIfRefused);

const prefixOf = (rule) => rule.Prefix ?? rule.Filter?.And?.Prefix ?? rule.Filter?.Prefix ?? "";
const prefixField = (rule) => field("prefix", "Prefix", { value: prefixOf(rule), placeholder: "All objects" });

/** Returns the conditions of a rule's filter other than its prefix. */
function otherConditions(rule) {
  const { Prefix, ...others } = rule.Filter?.And || rule.Filter || {};
  return others;
}

function withPrefix(rule, Prefix) {
  if (Prefix === prefixOf(rule) && (rule.Filter ?? rule.Prefix) !== undefined) return rule;
  if (rule.Prefix !== undefined) return { ...rule, Prefix };
  const others = otherConditions(rule);
  return { ...rule, Filter: Object.keys(others).length > 0 ? { And: { Prefix, ...others } } : { Prefix } };
}

function scopeCell(rule) {
  const hasMore = Object.keys(otherConditions(rule)).length > 0;
  return [prefixOf(rule) ? h("code", prefixOf(rule)) : "All objects", hasMore && ", filtered by tags or size"];
}

function lifecycleActions(rule) {
  const when = (step) =>
    step.Date ? `on ${step.Date.slice(0, 10)}` : `after ${count(step.Days ?? step.NoncurrentDays, "day")}`;
  const {
    Expiration: expiration,
    NoncurrentVersionExpiration: oldVersions,
    AbortIncompleteMultipartUpload: uploads,
  } = rule;
  return [
    ...list(rule.Transition).map((step) => `Move to ${step.StorageClass} ${when(step)}`),
    (expiration?.Days || expiration?.Date) && `Delete ${when(expiration)}`,
    expiration?.ExpiredObjectDeleteMarker === "true" && "Remove unused delete markers",
    ...list(rule.NoncurrentVersionTransition).map((step) => `Move old versions to ${step.StorageClass} ${when(step)}`),
    oldVersions && `Delete old versions ${when(oldVersions)}`,
    uploads && `Abort unfinished uploads after ${count(uploads.DaysAfterInitiation, "day")}`,
  ]
    .filter(Boolean)
    .map((text) => h("div", text));
}

/** Creates fields for each transition that is given in days, and for a new one. */
function transitionFields(name, label, steps, unit, options) {
  const fields = (step, i) =>
    fieldRow(
      daysField(`${name}Days[]`, i > 0 ? "Move again after days" : label, step[unit], 0),
      field(`${name}Classes[]`, "To storage class", { options, value: step.StorageClass }),
    );
  return [...list(steps).filter((step) => !step.Date), {}].map(fields);
}

function transitionsOf(values, name, steps, unit) {
  const inDays = list(steps).filter((step) => !step.Date);
  const edited = values[`${name}Days`].map((days, i) => ({
    ...inDays[i],
    [unit]: days,
    StorageClass: values[`${name}Classes`][i],
  }));
  return [...list(steps).filter((step) => step.Date), ...edited.filter((step) => step[unit] !== "")];
}

const LIFECYCLE = {
  title: "Lifecycle",
  subtitle: "Deletes objects, or moves them to another storage class, as they age.",
  noun: "lifecycle rule",
  subresource: "lifecycle",
  root: "LifecycleConfiguration",
  element: "Rule",
  columns: [
    ["Name", nameCell],
    ["Applies to", scopeCell, "optional"],
    ["Actions", lifecycleActions],
  ],
  async fields(rule) {
    const tiers = await loadTiers();
    const options = STORAGE_CLASSES.map((name) => {
      const tier = tiers.find((tier) => tier.class === name);
      return [name, tier ? `${name} (tier on ${tier.remote})` : name];
    });
    return [
      fieldRow(nameField(rule.ID), prefixField(rule)),
      transitionFields("current", "Move after days", rule.Transition, "Days", options),
      transitionFields(
        "old",
        "Move old versions after days",
        rule.NoncurrentVersionTransition,
        "NoncurrentDays",
        options,
      ),
      fieldRow(
        daysField("expiration", "Delete after days", rule.Expiration?.Days),
        daysField("oldExpiration", "Delete old versions after days", rule.NoncurrentVersionExpiration?.NoncurrentDays),
      ),
      daysField(
        "abort",
        "Abort unfinished uploads after days",
        rule.AbortIncompleteMultipartUpload?.DaysAfterInitiation,
      ),
      enabledField(rule),
    ];
  },
  apply: (rule, values) => ({
    ...withPrefix(rule, values.prefix),
    ID: values.name,
    Status: status(values.isEnabled),
    Transition: transitionsOf(values, "current", rule.Transition, "Days"),
    NoncurrentVersionTransition: transitionsOf(values, "old", rule.NoncurrentVersionTransition, "NoncurrentDays"),
    Expiration: values.expiration ? { Days: values.expiration } : rule.Expiration?.Days ? undefined : rule.Expiration,
    NoncurrentVersionExpiration: values.oldExpiration
      ? { ...rule.NoncurrentVersionExpiration, NoncurrentDays: values.oldExpiration }
      : undefined,
    AbortIncompleteMultipartUpload: values.abort ? { DaysAfterInitiation: values.abort } : undefined,
  }),
};

/** Parses `arn:aws:s3:REMOTE::BUCKET`. */
function destinationOf(rule) {
  const [, , , remote = "", , bucket = ""] = (rule.Destination?.Bucket ?? "").split(":");
  return { remote, bucket };
}

const REPLICATION = {
  title: "Replication",
  subtitle: "Copies new versions to another bucket. Both buckets need versioning.",
  noun: "replication rule",
  subresource: "replication",
  root: "ReplicationConfiguration",
  element: "Rule",
  // The API requires a role, which the server ignores.
  defaults: { Role: "arn:aws:iam::000000000000:role/unused" },
  columns: [
    ["Name", nameCell],
    ["Applies to", scopeCell, "optional"],
    ["Destination", (rule) => Object.values(destinationOf(rule)).filter(Boolean).join(" / ")],
  ],
  async fields(rule) {
    const { remote, bucket } = destinationOf(rule);
    const suggestions = (await loadRemotes()).filter(({ kind }) => kind === "s3").map(({ name }) => name);
    return [
      fieldRow(nameField(rule.ID), prefixField(rule)),
      fieldRow(
        field("remote", "Remote", { value: remote, suggestions, placeholder: "This store" }),
        field("bucket", "Destination bucket", { value: bucket, required: true }),
      ),
      checkbox("existing", "Also copy existing objects", rule.ExistingObjectReplication?.Status === "Enabled"),
      checkbox("markers", "Copy delete markers", rule.DeleteMarkerReplication?.Status === "Enabled"),
      enabledField(rule),
    ];
  },
  apply(rule, values, rules) {
    const { remote, bucket } = destinationOf(rule);
    const isSame = remote === values.remote && bucket === values.bucket;
    // Rules of the API's first version have a prefix instead of a filter, and none of these.
    const newerElements = rule.Prefix === undefined && {
      Priority: rule.Priority ?? 1 + Math.max(0, ...rules.map(({ Priority = 0 }) => Priority)),
      DeleteMarkerReplication: { Status: status(values.markers) },
    };
    return {
      ...withPrefix(rule, values.prefix),
      ...newerElements,
      ID: values.name,
      Status: status(values.isEnabled),
      ExistingObjectReplication: values.existing ? { Status: "Enabled" } : undefined,
      Destination: isSame
        ? rule.Destination
        : { ...rule.Destination, Bucket: `arn:aws:s3:${values.remote}::${values.bucket}` },
    };
  },
};

const keyFilter = (rule, name) =>
  list(rule.Filter?.S3Key?.FilterRule).find(({ Name }) => Name.toLowerCase() === name)?.Value;
const targetOf = (rule) => rule.Queue ?? rule.Topic ?? rule.CloudFunction;

const NOTIFICATIONS = {
  title: "Notifications",
  subtitle: "Sends an event to a webhook or a message broker when objects change.",
  noun: "notification",
  subresource: "notification",
  root: "NotificationConfiguration",
  element: "QueueConfiguration",
  otherElements: ["TopicConfiguration", "CloudFunctionConfiguration"],
  isNeverDeleted: true,
  columns: [
    ["Name", nameCell],
    ["Events", (rule) => list(rule.Event).map((event) => h("div", EVENTS[event] ?? event)), "optional"],
    ["Remote", (rule) => targetOf(rule).split(":").at(-1)],
  ],
  async fields(rule) {
    const remotes = (await loadRemotes()).filter(({ kind }) => !["s3", "vault", "kms"].includes(kind));
    const arns = new Set([targetOf(rule), ...remotes.map(({ arn }) => arn)].filter(Boolean));
    const options = [...arns].map((arn) => [arn, arn.split(":").at(-1)]);
    const hint = arns.size === 0 && "First add a remote under Replication and events.";
    const chosen = list(rule.Event ?? "s3:ObjectCreated:*");
    const events = new Set([...Object.keys(EVENTS), ...chosen]);
    return [
      fieldRow(nameField(rule.Id), field("target", "Remote", { options, required: true, hint })),
      fieldRow(
        field("prefix", "Prefix", { value: keyFilter(rule, "prefix") }),
        field("suffix", "Suffix", { value: keyFilter(rule, "suffix") }),
      ),
      [...events].map((event) => checkbox(event, EVENTS[event] ?? event, chosen.includes(event))),
    ];
  },
  apply(rule, values) {
    const FilterRule = ["prefix", "suffix"]
      .filter((name) => values[name])
      .map((Name) => ({ Name, Value: values[Name] }));
    return {
      Id: values.name,
      [["Topic", "CloudFunction"].find((name) => name in rule) ?? "Queue"]: values.target,
      Event: Object.keys(values).filter((name) => name.startsWith("s3:") && values[name]),
      Filter: FilterRule.length > 0 ? { S3Key: { FilterRule } } : undefined,
    };
  },
};

const CORS = {
  title: "CORS",
  subtitle: "Lets web applications on other origins call this bucket. The console needs no rule.",
  noun: "CORS rule",
  subresource: "cors",
  root: "CORSConfiguration",
  element: "CORSRule",
  columns: [
    ["Origins", (rule) => list(rule.AllowedOrigin).map((origin) => h("div", h("code", origin)))],
    ["Methods", (rule) => list(rule.AllowedMethod).join(", ")],
  ],
  fields: (rule) => [
    field("origins", "Origins", {
      value: list(rule.AllowedOrigin).join(", "),
      placeholder: "https://app.example.com",
      required: true,
    }),
    h(
      "div.inline.spaced",
      METHODS.map((method) => checkbox(method, method, list(rule.AllowedMethod ?? "GET").includes(method))),
    ),
    fieldRow(
      field("headers", "Allowed request headers", { value: list(rule.AllowedHeader).join(", "), placeholder: "*" }),
      field("exposed", "Exposed response headers", { value: list(rule.ExposeHeader).join(", "), placeholder: "ETag" }),
    ),
    field("maxAge", "Seconds to cache a preflight", { type: "number", min: 0, value: rule.MaxAgeSeconds }),
  ],
  apply: (rule, values) => ({
    ...rule,
    AllowedOrigin: words(values.origins),
    AllowedMethod: METHODS.filter((method) => values[method]),
    AllowedHeader: words(values.headers),
    ExposeHeader: words(values.exposed),
    MaxAgeSeconds: values.maxAge || undefined,
  }),
};

function rulesCard(bucket, kind) {
  const { subresource, noun } = kind;
  const elements = [kind.element, ...(kind.otherElements ?? [])];

  /** Replaces, adds or removes a rule in the present configuration, which may have changed. */
  const save = async (element, before, edit) => {
    const config = { ...kind.defaults, ...(await getConfig({ bucket }, subresource)) };
    const rules = (config[element] = list(config[element]));
    const index = before ? rules.findIndex((rule) => JSON.stringify(rule) === JSON.stringify(before)) : rules.length;
    if (index < 0) throw new Error("Someone else has changed this rule. Reload the page.");
    rules.splice(index, 1, ...list(edit(rules)));
    await putConfig({ bucket }, subresource, kind.root, rules.length > 0 || kind.isNeverDeleted ? config : null);
  };
  const edit = async (element, rule) => {
    const submit = (values) => save(element, rule, (rules) => kind.apply(rule ?? {}, values, rules));
    const title = `${rule ? "Edit" : "Add"} ${noun}`;
    formDialog({ title, submit, then: content.reload, done: "Rule saved" }, await kind.fields(rule ?? {}));
  };
  const remove = (element, rule) => {
    const submit = () => save(element, rule, () => undefined);
    confirmDialog({ title: `Delete this ${noun}?`, text: "It stops applying at once.", submit, then: content.reload });
  };
  const content = panel(async () => {
    const config = await getConfig({ bucket }, subresource);
    const elementOf = new Map(elements.flatMap((element) => list(config[element]).map((rule) => [rule, element])));
    const controls = (rule) =>
      actions(
        iconButton(`Edit ${noun}`, "edit", () => edit(elementOf.get(rule), rule)),
        iconButton(`Delete ${noun}`, "trash", () => remove(elementOf.get(rule), rule)),
      );
    return table([...kind.columns, ["", controls, "controls"]], [...elementOf.keys()], "No rules.");
  });
  const buttons = button("Add rule", () => edit(kind.element), { icon: "plus" });
  return card({ title: kind.title, subtitle: kind.subtitle, buttons }, content);
}

export function bucketRulesPage({ path: [bucket] }) {
  return [
    bucketHeader(bucket, "Rules"),
    [LIFECYCLE, REPLICATION, NOTIFICATIONS, CORS].map((kind) => rulesCard(bucket, kind)),
  ];
}
