// Ledgers, and the verification of their proofs in the browser.

import { encodeKey, ledger, listBuckets, unless } from "../lib/api.js";
import { fill, h, navigate, saveFile } from "../lib/dom.js";
import { checkbox, field, fieldRow, form, formDialog } from "../lib/form.js";
import { bytes, number, time } from "../lib/format.js";
import { isSignedBy, parseCheckpoint, parseLeaf, rootOfProof } from "../lib/merkle.js";
import {
  actions,
  badge,
  button,
  card,
  copyField,
  empty,
  facts,
  link,
  namedLink,
  notice,
  pageHeader,
  panel,
  table,
  tile,
} from "../lib/widgets.js";
import { BUCKET_NAME } from "./buckets.js";
import { listPage } from "./objects.js";

const PROBES_AT_ONCE = 6;
const KEYS_SHOWN = 50;

const stateBadge = ({ frozen }) => (frozen ? badge("Frozen", "bad") : badge("Open", "good"));

/** No API lists ledgers, so each bucket is asked whether it is one. */
async function findLedgers() {
  const names = (await listBuckets()).map((bucket) => bucket.Name);
  const found = [];
  const probe = async () => {
    while (names.length > 0) {
      const name = names.pop();
      const metrics = await unless([403, 404], ledger("GET", name, "metrics"));
      if (metrics) found.push({ name, ...metrics });
    }
  };
  await Promise.all(Array.from({ length: PROBES_AT_ONCE }, probe));
  return found.sort((a, b) => a.name.localeCompare(b.name));
}

function createLedger() {
  const submit = ({ name, ...query }) => ledger("PUT", name, "", { query });
  formDialog(
    { title: "Create ledger", label: "Create", submit, then: ({ name }) => navigate(["ledgers", name]) },
    field("name", "Name", BUCKET_NAME),
    checkbox("public", "Public proofs", false, "Anyone can read keys, hashes and proofs, but not values."),
    checkbox("allow-delete", "Allow deletions", false, "A deletion adds an entry, and the history remains."),
    notice("warning", "A ledger that has entries cannot be deleted, not even by root."),
  );
}

function ledgerList() {
  const columns = [
    ["Name", ({ name }) => namedLink("ledger", name, ["ledgers", name])],
    ["State", stateBadge],
    ["Entries", ({ size }) => number(size), "number"],
    ["Size", (metrics) => bytes(metrics.bytes), "number optional"],
  ];
  const buttons = button("Create ledger", createLedger, { kind: "primary", icon: "plus" });
  return [
    pageHeader({ title: "Ledgers", subtitle: "Append-only buckets that can prove what they contain.", buttons }),
    card(
      {},
      panel(async () => table(columns, await findLedgers(), empty("ledger", "No ledgers yet"))),
    ),
  ];
}

/** Checks a proof against the signed checkpoint alone, ignoring the root and size beside it. */
async function verify(name, { key, index, vkey }) {
  const route = `verify/${encodeKey(key)}`;
  const proof = await ledger("GET", name, route, { query: { index: index || undefined } });
  const [checkpoint, leaf] = [parseCheckpoint(proof.checkpoint), parseLeaf(proof.leaf)];
  const isWanted = leaf.key === key && (!index || Number(index) === proof.index);
  const isIncluded = isWanted && rootOfProof(proof.leaf, proof.index, checkpoint.size, proof.proof) === checkpoint.root;
  const isSigned = await isSignedBy(checkpoint, vkey);
  if (!isIncluded)
    return notice("bad", h("strong", "Invalid. "), "The proof does not lead from this entry to the checkpoint.");
  if (isSigned === false)
    return notice("bad", h("strong", "Invalid. "), "This verifier key has not signed the checkpoint.");
  const save = async () => {
    const query = { index: proof.index, size: checkpoint.size, format: "tlog-proof" };
    saveFile(`${name}-${proof.index}.tlog-proof`, await ledger("GET", name, route, { query }));
  };
  const included = `Entry ${proof.index} is in the tree of ${number(checkpoint.size)} entries`;
  return [
    isSigned
      ? notice("good", h("strong", "Verified. "), `${included}, and the checkpoint's signature is valid.`)
      : notice(
          "warning",
          h("strong", "Partly verified. "),
          `${included}. Checking the signature needs HTTPS and a current browser, or stria ledger verify.`,
        ),
    facts([
      ["Operation", leaf.operation],
      ["Written", time(leaf.ms)],
      ["Size", bytes(leaf.size)],
      ["SHA-256", h("code", leaf.digest)],
      ["Root", h("code", checkpoint.root)],
    ]),
    actions(button("Download proof", save, { icon: "download" })),
  ];
}

function proofForm(name, vkey) {
  const result = h("div.panel", { "aria-live": "polite" });
  const submit = async (values) => {
    fill(result);
    fill(result, await verify(name, values));
  };
  const hint = "Paste your own copy to check without trusting the key that this server reports.";
  const element = form(
    { label: "Verify", kind: "primary", submit },
    fieldRow(
      field("key", "Key", { required: true }),
      field("index", "Entry", { type: "number", min: 0, placeholder: "Newest" }),
    ),
    field("vkey", "Trusted verifier key", { value: vkey, required: true, class: "mono", hint }),
  );
  const check = (key) => {
    Object.assign(element.elements.key, { value: key }).focus();
    element.elements.index.value = "";
    element.requestSubmit();
  };
  return { content: [element, result], check };
}

async function ledgerDetails(name) {
  const [metrics, vkey, { entries, next }] = await Promise.all([
    ledger("GET", name, "metrics"),
    ledger("GET", name, "vkey"),
    listPage(name, false, { "max-keys": KEYS_SHOWN }),
  ]);
  const proof = proofForm(name, vkey.trim());
  const columns = [
    ["Key", ({ key }) => namedLink("file", key, ["buckets", name, "object"], { key })],
    ["Size", ({ size }) => bytes(size), "number optional"],
    ["", ({ key }) => button("Verify", () => proof.check(key), { "aria-label": `Verify ${key}` }), "controls"],
  ];
  const keys = card(
    { title: "Keys", subtitle: next && `The first ${KEYS_SHOWN}.` },
    table(columns, entries, "No entries. Upload objects to append them."),
  );
  return [
    metrics.frozen &&
      notice(
        "bad",
        "This ledger may have lost entries, and is frozen. The command stria ledger resume continues it under a new key.",
      ),
    h(
      "div.tiles",
      tile("State", h(`span.status.${metrics.frozen ? "bad" : "good"}`, metrics.frozen ? "Frozen" : "Open")),
      tile("Entries", number(metrics.size)),
      tile("Size", bytes(metrics.bytes)),
      tile("Closed segments", number(metrics.segments)),
    ),
    h(
      "div.columns",
      h("div.panel", keys, card({ title: "For auditors" }, copyField("Verifier key", vkey.trim()))),
      card(
        { title: "Check a proof", subtitle: "This browser recomputes the hashes and checks the signature." },
        proof.content,
      ),
    ),
  ];
}

export function ledgersPage({ path: [name] }) {
  if (!name) return ledgerList();
  const buttons = button("Browse and upload", () => navigate(["buckets", name]), { icon: "folder" });
  return [
    pageHeader({ title: name, trail: [link("Ledgers", ["ledgers"])], buttons }),
    panel(() => ledgerDetails(name)),
  ];
}
