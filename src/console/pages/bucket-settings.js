// The settings of a bucket. Each has its own form, because each has its own permissions.

import { getConfig, iam, putConfig, s3, s3Request, unless } from "../lib/api.js";
import { h, navigate } from "../lib/dom.js";
import { checkbox, confirmDialog, field, fieldRow, form } from "../lib/form.js";
import { bytes, count, prettyJson } from "../lib/format.js";
import { discardHistory, loadHistory } from "../lib/history.js";
import { actions, button, card, meter, muted, panel } from "../lib/widgets.js";
import { list } from "../lib/xml.js";
import { bucketHeader } from "./buckets.js";
import { tagForm } from "./object.js";
import { deletePrefix, listPage } from "./objects.js";

const GIB = 2 ** 30;

const PUBLIC_ACCESS_BLOCKS = {
  BlockPublicPolicy: "Reject new public policies",
  RestrictPublicBuckets: "Ignore existing public policies",
  BlockPublicAcls: "Reject new public ACLs",
  IgnorePublicAcls: "Ignore existing public ACLs",
};

async function versioningForm(target, reload) {
  const { Status = "" } = await getConfig(target, "versioning");
  const options = [...(Status ? [] : [["", "Off"]]), "Enabled", "Suspended"];
  const submit = (values) => putConfig(target, "versioning", "VersioningConfiguration", values).then(reload);
  return form(
    { submit, done: "Versioning saved" },
    field("Status", "Status", { options, value: Status, required: true }),
  );
}

async function encryptionForm(target) {
  const rule = list((await getConfig(target, "encryption")).Rule)[0] ?? {};
  const current = rule.ApplyServerSideEncryptionByDefault ?? {};
  const submit = ({ algorithm, keyName }) => {
    const chosen = { SSEAlgorithm: algorithm, KMSMasterKeyID: (algorithm === "aws:kms" && keyName) || undefined };
    const Rule = { ...rule, ApplyServerSideEncryptionByDefault: algorithm ? chosen : undefined };
    const isNeeded = algorithm || rule.BlockedEncryptionTypes;
    return putConfig(target, "encryption", "ServerSideEncryptionConfiguration", isNeeded ? { Rule } : null);
  };
  const options = [
    ["", "None"],
    ["AES256", "SSE-S3"],
    ["aws:kms", "SSE-KMS"],
  ];
  return form(
    { submit, done: "Encryption saved" },
    fieldRow(
      field("algorithm", "Method", { options, value: current.SSEAlgorithm }),
      field("keyName", "Key name, for SSE-KMS", { value: current.KMSMasterKeyID, placeholder: "aws/s3" }),
    ),
  );
}

async function lockForm(target, reload) {
  const config = await getConfig(target, "object-lock");
  const save = (Rule) =>
    putConfig(target, "object-lock", "ObjectLockConfiguration", { ObjectLockEnabled: "Enabled", Rule });
  if (!config.ObjectLockEnabled) {
    const text = "Object lock needs versioning. Afterwards, neither can be turned off.";
    const enable = () =>
      confirmDialog({ title: "Enable object lock?", label: "Enable", text, submit: () => save(), then: reload });
    return actions(button("Enable object lock", enable, { icon: "lock" }));
  }
  const { Mode, Days, Years } = config.Rule?.DefaultRetention ?? {};
  const submit = ({ mode, period, unit }) =>
    save(mode ? { DefaultRetention: { Mode: mode, [unit]: period } } : undefined);
  const options = [
    ["", "None"],
    ["GOVERNANCE", "Governance"],
    ["COMPLIANCE", "Compliance"],
  ];
  return form(
    { submit, done: "Default retention saved" },
    field("mode", "Default retention", {
      options,
      value: Mode,
      hint: "Nobody can delete a version under compliance retention, not even root.",
    }),
    fieldRow(
      field("period", "Period", { type: "number", min: 1, value: Days ?? Years }),
      field("unit", "Unit", { options: ["Days", "Years"], value: Years ? "Years" : "Days" }),
    ),
  );
}

/** Edits the quota of the bucket or user with this ARN. */
export async function quotaForm(Resource, reload) {
  const { Quota: quota } = await unless([404], iam("GetQuota", { Resource }), {});
  const submit = async ({ gib, objects }) => {
    const limits = { MaxBytes: gib ? Math.round(gib * GIB) : undefined, MaxObjects: objects || undefined };
    if (gib || objects) await iam("PutQuota", { Resource, ...limits });
    else if (quota) await iam("DeleteQuota", { Resource });
    await reload();
  };
  const limit = { type: "number", min: 0, placeholder: "Unlimited" };
  return form(
    { submit, done: "Quota saved" },
    fieldRow(
      field("gib", "Size in GiB", { ...limit, step: "any", value: quota?.MaxBytes && quota.MaxBytes / GIB }),
      field("objects", "Objects", { ...limit, value: quota?.MaxObjects }),
    ),
    quota?.MaxBytes && meter("Quota in use", quota.UsedBytes / quota.MaxBytes, { warns: true }),
    quota && muted(`${bytes(Number(quota.UsedBytes))} in ${count(quota.UsedObjects, "object")}`),
  );
}

async function publicAccessForm(target) {
  const config = await getConfig(target, "publicAccessBlock");
  const submit = (values) => putConfig(target, "publicAccessBlock", "PublicAccessBlockConfiguration", values);
  const fields = Object.entries(PUBLIC_ACCESS_BLOCKS).map(([name, label]) =>
    checkbox(name, label, config[name] === "true"),
  );
  return form({ submit, done: "Public access settings saved" }, fields);
}

async function policyForm(target) {
  const query = { policy: "" };
  const response = await unless([404], s3Request("GET", target, { query }));
  const submit = ({ policy }) =>
    policy.trim() ? s3("PUT", target, { query, body: policy }) : s3("DELETE", target, { query });
  const value = response ? prettyJson(response.responseText) : "";
  const editor = field("policy", "Policy document", {
    type: "textarea",
    rows: 10,
    value,
    hint: "Leave it empty to remove the policy.",
  });
  const addPublicRead = () => {
    const input = editor.querySelector("textarea");
    const policy = JSON.parse(input.value.trim() || '{"Version": "2012-10-17"}');
    const statement = {
      Effect: "Allow",
      Principal: "*",
      Action: "s3:GetObject",
      Resource: `arn:aws:s3:::${target.bucket}/*`,
    };
    input.value = JSON.stringify({ ...policy, Statement: [...list(policy.Statement), statement] }, null, 2);
  };
  return form(
    { submit, done: "Policy saved", buttons: button("Insert public read access", addPublicRead, { kind: "quiet" }) },
    editor,
  );
}

/** Deletes a bucket. Its history is discarded only once nothing else keeps the bucket. */
async function removeBucket(bucket, withHistory) {
  try {
    await s3("DELETE", { bucket });
  } catch (error) {
    if (error.code !== "BucketNotEmpty") throw error;
    const versions = await unless([403], listPage(bucket, true, { "max-keys": 1 }));
    if (versions?.entries.length > 0) throw new Error("The bucket still has objects or versions.");
    if (!versions || !(await hasHistory(bucket))) throw error;
    if (!withHistory) {
      throw new Error(
        "The bucket has no objects, but it still has snapshots, or its undelete window keeps deleted objects. " +
          "Delete its history too, or delete the snapshots and wait until the window has passed.",
      );
    }
    await discardHistory(bucket);
    await s3("DELETE", { bucket });
  }
}

async function hasHistory(bucket) {
  const history = await unless([403], loadHistory(bucket));
  return history?.window.seconds > 0 || history?.snapshots.length > 0;
}

async function deleteBucket(bucket) {
  const submit = async ({ name, withContents, withHistory }) => {
    if (name !== bucket) throw new Error("The name does not match.");
    if (withContents) await deletePrefix(bucket, "", true);
    await removeBucket(bucket, withHistory);
  };
  const historyHint = "A bucket cannot be deleted while it has snapshots, or its undelete window keeps objects.";
  const offersHistory = await hasHistory(bucket).catch(() => false);
  confirmDialog(
    {
      title: `Delete ${bucket}?`,
      text: "This cannot be undone.",
      submit,
      then: () => navigate(["buckets"]),
      done: "Bucket deleted",
    },
    field("name", "Type the bucket's name", { required: true }),
    checkbox("withContents", "Also delete all its objects and versions", false),
    offersHistory && checkbox("withHistory", "Also delete its snapshots and history", false, historyHint),
  );
}

export function bucketSettingsPage({ path: [bucket] }) {
  const setting = (title, subtitle, load) =>
    h(
      "div.setting",
      card(
        { title, subtitle },
        panel((reload) => load({ bucket }, reload)),
      ),
    );
  const removal = async () => actions(button("Delete bucket", () => deleteBucket(bucket), { kind: "danger" }));
  return [
    bucketHeader(bucket, "Settings"),
    setting("Versioning", "Keeps overwritten and deleted objects, so that you can restore them.", versioningForm),
    setting(
      "Default encryption",
      "Encrypts new objects at rest, unless their upload chooses a method.",
      encryptionForm,
    ),
    setting("Object lock", "Protects versions from deletion for a period, or during a legal hold.", lockForm),
    setting("Quota", "Rejects writes beyond these limits. Both include versions, history and uploads.", (_, reload) =>
      quotaForm(`arn:aws:s3:::${bucket}`, reload),
    ),
    setting("Block public access", "Overrides policies and ACLs that would let everyone in.", publicAccessForm),
    setting(
      "Bucket policy",
      "Grants or denies access to this bucket, also for other accounts and anonymous clients.",
      policyForm,
    ),
    setting("Tags", "Labels the bucket for your own bookkeeping.", tagForm),
    setting("Delete", "Removes the bucket with its settings, and frees its name.", removal),
  ];
}
