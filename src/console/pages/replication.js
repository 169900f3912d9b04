// The queues of events and replicas, their remotes, linked sites and cold tiers.

import { noneIfRefused, services } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { checkbox, confirmDialog, field, fieldRow, formDialog, openDialog } from "../lib/form.js";
import { bytes, capitalize, count, duration, number } from "../lib/format.js";
import { session } from "../lib/session.js";
import { actions, badge, button, card, iconButton, link, livePanel, pageHeader, table, toast } from "../lib/widgets.js";

const INTERVAL_MS = 3000;
const STATE_TONES = { up: "good", down: "bad", paused: "warning" };

const stateBadge = (/** @type {{ state?: string }} */ { state }) => badge(capitalize(state), STATE_TONES[state]);

async function showFailures({ bucket, remote }, reload) {
  const route = "/-/v1/queues/{bucket}/{remote}/failed";
  const params = { bucket, remote };
  const { failed } = await services("GET", route, { params });
  /** @type {Columns<(typeof failed)[0]>} */
  const columns = [
    ["Key", (job) => h("code", job.key)],
    ["Error", (job) => job.error],
  ];
  openDialog(`Failed deliveries to ${remote}`, (close) => {
    const finish = (/** @type {"POST" | "DELETE"} */ method, verb) => async () => {
      const result = await services(method, route, { params });
      close();
      toast(`${verb} ${count(result.count, "delivery", "deliveries")}`);
      await reload();
    };
    const discard = () =>
      confirmDialog({
        title: "Discard all failed deliveries?",
        label: "Discard",
        text: "They will never be sent.",
        submit: finish("DELETE", "Discarded"),
      });
    return [
      table(columns, failed),
      actions(button("Discard all", discard), button("Retry all", finish("POST", "Queued"), { kind: "primary" })),
    ];
  });
}

async function queuesTable(reload) {
  const { queues } = await services("GET", "/-/v1/queues");
  const failures = (queue) =>
    queue.failed > 0 ? button(`${number(queue.failed)} failed`, () => showFailures(queue, reload)) : "0";
  /** @type {Columns<(typeof queues)[0]>} */
  const columns = [
    ["Bucket", (queue) => link(queue.bucket, ["buckets", queue.bucket, "rules"])],
    ["Destination", (queue) => [h("div", queue.remote), h("small", queue.last_error)]],
    ["Kind", (queue) => capitalize(queue.kind), "optional"],
    ["Pending", (queue) => number(queue.pending), "number"],
    ["Oldest", (queue) => duration(queue.pending > 0 ? queue.oldest_seconds : null), "number optional"],
    ["Failed", failures, "number"],
  ];
  return table(columns, queues, "No queues. Add a replication or notification rule to a bucket.");
}

/** @param {Schemas["RemoteStatus"]} remote */
function remoteControls({ name, state }, reload) {
  const params = { remote: name };
  const test = async () => {
    const { ok, error } = await services("POST", "/-/v1/remotes/{remote}/test", { params });
    toast(ok ? `${name} works` : `${name} has failed: ${error}`, ok ? "good" : "bad");
    await reload();
  };
  const toggle = () =>
    services("POST", `/-/v1/remotes/{remote}/${state === "paused" ? "resume" : "pause"}`, { params }).then(reload);
  const submit = ({ force }) =>
    services("DELETE", "/-/v1/remotes/{remote}", { params, query: force ? { force: "" } : {} });
  const remove = () =>
    confirmDialog(
      { title: `Delete ${name}?`, text: "Its address and credentials will be removed.", submit, then: reload },
      checkbox("force", "Also drop its rules and queued deliveries", false),
    );
  return actions(
    button("Test", test),
    button(state === "paused" ? "Resume" : "Pause", toggle),
    iconButton(`Delete ${name}`, "trash", remove),
  );
}

async function remotesTable(reload) {
  const { remotes } = await services("GET", "/-/v1/remotes");
  /** @type {Columns<(typeof remotes)[0]>} */
  const columns = [
    ["Name", (remote) => h("div.inline", remote.name, stateBadge(remote), remote.shared && badge("Shared"))],
    ["Address", (remote) => [h("div", h("code", remote.url)), h("small", remote.last_error)], "optional"],
    ["", (remote) => remoteControls(remote, reload), "controls"],
  ];
  return table(columns, remotes, "No remotes.");
}

function addRemote(reload) {
  const submit = async ({ name, ...settings }) => {
    const { remotes } = await services("GET", "/-/v1/remotes");
    if (remotes.some((remote) => remote.name === name)) throw new Error(`A remote named ${name} exists already.`);
    await services("PUT", "/-/v1/remotes/{remote}", {
      params: { remote: name },
      json: Object.fromEntries(Object.entries(settings).filter(([, value]) => value)),
    });
  };
  formDialog(
    { title: "Add remote", label: "Add", submit, then: reload, done: "Remote added" },
    field("name", "Name", { required: true }),
    field("url", "URL", {
      required: true,
      placeholder: "https://example.com/events",
      hint: "https:// for a webhook, s3+https:// for an S3 service, or nats, kafka, amqp, mqtt, redis or postgres",
    }),
    fieldRow(
      field("user", "User or access key"),
      field("secret", "Secret", { type: "password", autocomplete: "new-password" }),
    ),
    field("region", "Signing region, for S3"),
    checkbox("tls", "Connect to the broker with TLS", false),
  );
}

/** Returns the cards of the features that few stores use; none for a feature that is not set up. */
async function operatorCards() {
  const [sites, tiers] = await Promise.all([
    services("GET", "/-/v1/sites").then(({ sites }) => sites, noneIfRefused),
    services("GET", "/-/v1/tiers").then(({ tiers }) => tiers, noneIfRefused),
  ]);
  /** @type {Columns<(typeof sites)[0]>} */
  const siteColumns = [
    [
      "Site",
      (site) => h("div.inline", site.name, site.state && stateBadge(site), site.read_only && badge("Read-only")),
    ],
    ["Address", (site) => h("code", site.url), "optional"],
    ["Pending", (site) => number(site.pending), "number"],
    ["Failed", (site) => number(site.failed), "number optional"],
    ["Lag", (site) => duration(site.lag_seconds), "number"],
  ];
  /** @type {Columns<(typeof tiers)[0]>} */
  const tierColumns = [
    ["Storage class", (tier) => tier.class],
    ["Remote", (tier) => tier.remote],
    ["Objects", (tier) => number(tier.objects), "number optional"],
    ["Live", (tier) => bytes(tier.live_bytes), "number optional"],
    ["Stored", (tier) => bytes(tier.stored_bytes), "number"],
  ];
  return [
    sites.length > 0 && card({ title: "Sites" }, table(siteColumns, sites)),
    tiers.length > 0 && card({ title: "Cold tiers" }, table(tierColumns, tiers)),
  ];
}

export function replicationPage({ signal }) {
  const remotes = livePanel(signal, INTERVAL_MS, remotesTable);
  const buttons = button("Add remote", () => addRemote(remotes.reload), { kind: "primary", icon: "plus" });
  return [
    pageHeader({ title: "Replication and events", buttons }),
    card(
      { title: "Queues", subtitle: "Deliveries wait here until their destination confirms them." },
      livePanel(signal, INTERVAL_MS, queuesTable),
    ),
    card(
      { title: "Remotes", subtitle: "Webhooks, brokers and S3 services that the rules of buckets refer to." },
      remotes,
    ),
    session.access.operator && livePanel(signal, INTERVAL_MS, operatorCards),
  ];
}
