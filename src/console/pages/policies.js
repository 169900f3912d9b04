// Managed policies.

import { iam, iamList } from "../lib/api.js";
import { h, navigate } from "../lib/dom.js";
import { confirmDialog, field, form, formDialog } from "../lib/form.js";
import { number, prettyJson, time } from "../lib/format.js";
import { badge, button, card, codeBlock, facts, link, namedLink, pageHeader, panel, table } from "../lib/widgets.js";
import { list } from "../lib/xml.js";

/** The settings of a field for the name of a user, group, role or policy. */
export const IAM_NAME = { required: true, pattern: "[\\w+=,.@\\-]+", hint: "Letters, digits and _ + = , . @ -" };

/** IAM keeps this many versions of a policy. */
const VERSIONS_MAX = 5;

const TEMPLATE = {
  Version: "2012-10-17",
  Statement: [{ Effect: "Allow", Action: ["s3:GetObject"], Resource: ["arn:aws:s3:::BUCKET/*"] }],
};

const isBuiltIn = (arn) => !/^\d+$/.test(arn.split(":")[4]);

export const policyLink = (name, arn) => namedLink("policy", name, ["policies", arn]);

export function documentField(label, value) {
  return field("document", label, { type: "textarea", rows: 15, value, required: true });
}

function createPolicy() {
  const submit = ({ name, description, document }) =>
    iam("CreatePolicy", { PolicyName: name, Description: description || undefined, PolicyDocument: document });
  formDialog(
    { title: "Create policy", label: "Create", submit, then: ({ Policy }) => navigate(["policies", Policy.Arn]) },
    field("name", "Name", IAM_NAME),
    field("description", "Description"),
    documentField("Policy document", JSON.stringify(TEMPLATE, null, 2)),
  );
}

function listPage() {
  const columns = [
    [
      "Name",
      (policy) =>
        h("div.inline", policyLink(policy.PolicyName, policy.Arn), isBuiltIn(policy.Arn) && badge("Built in")),
    ],
    ["Description", (policy) => !isBuiltIn(policy.Arn) && policy.Description, "optional"],
    ["Attached", (policy) => number(policy.AttachmentCount), "number"],
  ];
  const load = async () => {
    const policies = await iamList("ListPolicies", "Policies");
    return table(
      columns,
      policies.sort((a, b) => Number(isBuiltIn(a.Arn)) - Number(isBuiltIn(b.Arn))),
    );
  };
  const buttons = button("Create policy", createPolicy, { kind: "primary", icon: "plus" });
  const subtitle = "Attach a policy to users, groups or roles to give them its permissions.";
  return [pageHeader({ title: "Policies", subtitle, buttons }), card({}, panel(load))];
}

/** Deletes the oldest versions other than the default, until at most `keep` of them remain. */
async function pruneVersions(PolicyArn, keep) {
  const versions = await iamList("ListPolicyVersions", "Versions", { PolicyArn });
  const old = versions.filter((version) => version.IsDefaultVersion !== "true").map(({ VersionId }) => VersionId);
  for (const VersionId of old.sort((a, b) => b.slice(1) - a.slice(1)).slice(keep)) {
    await iam("DeletePolicyVersion", { PolicyArn, VersionId });
  }
}

async function attachments(PolicyArn) {
  const found = await iam("ListEntitiesForPolicy", { PolicyArn, MaxItems: 1000 });
  const links = ["User", "Group", "Role"].flatMap((kind) =>
    list(found[`Policy${kind}s`]?.member).map(({ [`${kind}Name`]: name }) =>
      namedLink(kind.toLowerCase(), name, [`${kind.toLowerCase()}s`, name]),
    ),
  );
  return links.length > 0 ? h("div.inline.spaced", links) : h("p.muted", "No user, group or role.");
}

async function details(PolicyArn, reload) {
  const { Policy: policy } = await iam("GetPolicy", { PolicyArn });
  const { PolicyVersion } = await iam("GetPolicyVersion", { PolicyArn, VersionId: policy.DefaultVersionId });
  const text = prettyJson(decodeURIComponent(PolicyVersion.Document));
  const submit = async ({ document }) => {
    const create = () => iam("CreatePolicyVersion", { PolicyArn, PolicyDocument: document, SetAsDefault: true });
    await create().catch(async (error) => {
      if (error.code !== "LimitExceeded") throw error;
      await pruneVersions(PolicyArn, VERSIONS_MAX - 2);
      await create();
    });
    await reload();
  };
  const summary = facts([
    ["ARN", h("code", PolicyArn)],
    ["Description", policy.Description],
    ["Version", policy.DefaultVersionId],
    ["Changed", !isBuiltIn(PolicyArn) && time(policy.UpdateDate)],
  ]);
  const editor = form({ submit, kind: "primary", done: "Policy saved" }, documentField("Policy document", text));
  return h(
    "div.columns.wide-first",
    card({ title: "Statements" }, isBuiltIn(PolicyArn) ? codeBlock(text) : editor),
    h(
      "div.panel",
      card({ title: "Details" }, summary),
      card(
        { title: "Attached to" },
        panel(() => attachments(PolicyArn)),
      ),
    ),
  );
}

function detailPage(PolicyArn) {
  const title = PolicyArn.split("/").at(-1);
  const submit = async () => {
    const { Policy: policy } = await iam("GetPolicy", { PolicyArn });
    if (policy.AttachmentCount > 0 || policy.PermissionsBoundaryUsageCount > 0)
      throw new Error("The policy is in use. Detach it first.");
    await pruneVersions(PolicyArn, 0);
    await iam("DeletePolicy", { PolicyArn });
  };
  const remove = () =>
    confirmDialog({
      title: `Delete ${title}?`,
      text: "All its versions will be removed.",
      submit,
      then: () => navigate(["policies"]),
    });
  const buttons = !isBuiltIn(PolicyArn) && button("Delete", remove, { icon: "trash" });
  return [
    pageHeader({ title, trail: [link("Policies", ["policies"])], buttons }),
    panel((reload) => details(PolicyArn, reload)),
  ];
}

export function policiesPage({ path: [arn] }) {
  return arn ? detailPage(arn) : listPage();
}
