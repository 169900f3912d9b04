// Access keys: those of the signed-in user, and the card that a user's page shows.

import { iam, iamList, listBuckets } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { confirmDialog, field, fieldRow, formDialog, openDialog } from "../lib/form.js";
import { time } from "../lib/format.js";
import { permissionFields, policyOf } from "../lib/permissions.js";
import { s3Endpoint, session } from "../lib/session.js";
import {
  actions,
  badge,
  button,
  card,
  copyField,
  iconButton,
  notice,
  pageHeader,
  panel,
  table,
} from "../lib/widgets.js";

const DAY_SECONDS = 86_400;
const LIFETIMES = [
  ["", "Never"],
  ...[1, 7, 30, 90, 365].map((days) => [days * DAY_SECONDS, `After ${days} day${days > 1 ? "s" : ""}`]),
];
const STATUS_TONES = { Active: "good", Expired: "warning" };

/** Returns the buckets to suggest in a form; none if the user may not list them. */
export const suggestedBuckets = () => listBuckets().catch(() => []);

export function showNewKey({ AccessKeyId, SecretAccessKey }) {
  openDialog("New access key", (close) => [
    notice("warning", "Copy the secret key now. It is not shown again."),
    copyField("Access key", AccessKeyId),
    copyField("Secret key", SecretAccessKey),
    s3Endpoint() && copyField("Endpoint", s3Endpoint()),
    actions(button("Done", close, { kind: "primary" })),
  ]);
}

async function createKey(UserName, reload) {
  const submit = (values) =>
    iam("CreateAccessKey", {
      UserName,
      Description: values.description || undefined,
      DurationSeconds: values.seconds || undefined,
      PolicyDocument: values.place ? policyOf(values) : undefined,
    });
  const then = ({ AccessKey }) => {
    showNewKey(AccessKey);
    reload();
  };
  formDialog(
    { title: "Create access key", label: "Create", submit, then },
    fieldRow(
      field("description", "Description", { maxlength: 256 }),
      field("seconds", "Expires", { options: LIFETIMES }),
    ),
    permissionFields(await suggestedBuckets(), { hint: "Optional. Restricts the key further than its user." }),
  );
}

function keyControls(UserName, { AccessKeyId, Status }, reload) {
  const toggle = async () => {
    await iam("UpdateAccessKey", { UserName, AccessKeyId, Status: Status === "Active" ? "Inactive" : "Active" });
    await reload();
  };
  const isInUse = AccessKeyId === session.accessKey;
  const remove = () =>
    confirmDialog({
      title: "Delete this access key?",
      text: `Programs and share links that use ${AccessKeyId} will stop working.${isInUse ? " You will be signed out." : ""}`,
      submit: () => iam("DeleteAccessKey", { UserName, AccessKeyId }),
      then: reload,
    });
  return actions(
    Status !== "Expired" && !isInUse && button(Status === "Active" ? "Disable" : "Enable", toggle),
    iconButton(`Delete key ${AccessKeyId}`, "trash", remove),
  );
}

/** Lists the keys of a user, or those of the caller if `UserName` is undefined. */
export function keysCard(UserName) {
  const content = panel(async (reload) => {
    const describe = (key) => [
      h(
        "div.inline",
        h("code", key.AccessKeyId),
        badge(key.Status, STATUS_TONES[key.Status]),
        key.HasPolicy && badge("Restricted"),
      ),
      h("small", key.Description),
    ];
    const columns = [
      ["Access key", describe],
      ["Created", (key) => time(key.CreateDate), "optional"],
      ["Expires", (key) => (key.ExpirationDate ? time(key.ExpirationDate) : "Never"), "optional"],
      ["", (key) => keyControls(UserName, key, reload), "controls"],
    ];
    return table(columns, await iamList("ListAccessKeys", "AccessKeyMetadata", { UserName }), "No access keys.");
  });
  const buttons = button("Create key", () => createKey(UserName, content.reload), { icon: "plus" });
  return card({ title: "Access keys", buttons }, content);
}

export function keysPage() {
  const subtitle = session.arn.endsWith(":root")
    ? "Further keys of the root user. The server's own root credentials are not listed."
    : "Programs use these keys to act with your permissions.";
  return [pageHeader({ title: "My access keys", subtitle }), keysCard()];
}
