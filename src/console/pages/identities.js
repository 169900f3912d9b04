// Users, groups and roles. `kind` is `User`, `Group` or `Role`, as in the names of IAM's operations.

import { iam, iamList, unless } from "../lib/api.js";
import { h, navigate } from "../lib/dom.js";
import { checkbox, confirmDialog, field, form, formDialog } from "../lib/form.js";
import { prettyJson, time } from "../lib/format.js";
import { SIMPLE_POLICY, permissionFields, policyOf } from "../lib/permissions.js";
import { session } from "../lib/session.js";
import {
  actions,
  badge,
  button,
  card,
  empty,
  facts,
  iconButton,
  link,
  namedLink,
  pageHeader,
  panel,
  table,
  toast,
} from "../lib/widgets.js";
import { list } from "../lib/xml.js";
import { quotaForm } from "./bucket-settings.js";
import { keysCard, showNewKey, suggestedBuckets } from "./keys.js";
import { IAM_NAME, documentField, policyLink } from "./policies.js";

const DESCRIPTIONS = {
  User: "A user has access keys, and may do only what a policy allows.",
  Group: "The members of a group share its policies.",
  Role: "Users and single sign-on clients assume a role to get temporary credentials.",
};

const pathOf = (kind) => `${kind.toLowerCase()}s`;
const named = (kind, name) => ({ [`${kind}Name`]: name });

const OBSTACLES = { disabled: "Disabled", gone: "Gone from the directory", expired: "Login expired" };

/** Returns the reason why the policies of a user or group have no effect, if there is one. */
export const obstacleOf = (entity) => OBSTACLES[entity.IsDisabled ? "disabled" : entity.Login?.State];

const statusBadge = (entity) => (obstacleOf(entity) ? badge(obstacleOf(entity), "warning") : badge("Enabled", "good"));
const leave = ({ UserName, GroupName }) => iam("RemoveUserFromGroup", { UserName, GroupName });

export const identityLink = (kind, name) => namedLink(kind.toLowerCase(), name, [pathOf(kind), name]);

export async function listNames(kind) {
  return (await iamList(`List${kind}s`, `${kind}s`)).map((entity) => entity[`${kind}Name`]);
}

class Identity {
  constructor(kind, name) {
    this.kind = kind;
    this.name = name;
    this.noun = kind.toLowerCase();
  }

  /** Calls an operation on this identity. `*` in its name stands for the kind. */
  call(action, parameters) {
    return iam(action.replace("*", this.kind), { ...named(this.kind, this.name), ...parameters });
  }

  list(action, field) {
    return iamList(action.replace("*", this.kind), field, named(this.kind, this.name));
  }

  attachedPolicies() {
    return this.list("ListAttached*Policies", "AttachedPolicies");
  }

  inlinePolicies() {
    return this.list("List*Policies", "PolicyNames");
  }

  async inlineDocument(PolicyName) {
    return decodeURIComponent((await this.call("Get*Policy", { PolicyName })).PolicyDocument);
  }

  /** Returns `{ UserName, GroupName, IsFromLogin }` for each group of a user, or each member of a group. */
  async memberships() {
    if (this.kind === "Role") return [];
    const others = await (this.kind === "User"
      ? this.list("ListGroupsForUser", "Groups")
      : this.list("GetGroup", "Users"));
    return others.map((other) => ({ ...other, ...named(this.kind, this.name) }));
  }

  async grant(permission) {
    const existing = JSON.parse(await unless([404], this.inlineDocument(SIMPLE_POLICY), "{}"));
    await this.call("Put*Policy", { PolicyName: SIMPLE_POLICY, PolicyDocument: policyOf(permission, existing) });
  }

  /** Deletes the identity. IAM requires that its keys, policies and memberships are removed first. */
  async remove() {
    // A caller who may not delete it must fail here, before anything is removed.
    if (await unless([409], this.call("Delete*"))) return;
    for (const { PolicyArn } of await this.attachedPolicies()) await this.call("Detach*Policy", { PolicyArn });
    for (const PolicyName of await this.inlinePolicies()) await this.call("Delete*Policy", { PolicyName });
    for (const membership of await this.memberships()) if (!membership.IsFromLogin) await leave(membership);
    const keys = this.kind === "User" ? await this.list("ListAccessKeys", "AccessKeyMetadata") : [];
    for (const { AccessKeyId } of keys) await this.call("DeleteAccessKey", { AccessKeyId });
    await this.call("Delete*");
  }
}

function trustTemplate() {
  const Principal = { AWS: `arn:aws:iam::${session.arn.split(":")[4]}:root` };
  return JSON.stringify(
    { Version: "2012-10-17", Statement: [{ Effect: "Allow", Principal, Action: "sts:AssumeRole" }] },
    null,
    2,
  );
}

async function createIdentity(kind, reload) {
  const submit = async (values) => {
    const identity = new Identity(kind, values.name);
    await identity.call("Create*", { AssumeRolePolicyDocument: values.document });
    try {
      if (values.place) await identity.grant(values);
      return values.hasKey ? await identity.call("CreateAccessKey") : {};
    } catch (error) {
      toast(`${values.name} was created, but is incomplete. ${error.message}`, "bad");
      return {};
    }
  };
  const then = ({ AccessKey }) => {
    if (AccessKey) showNewKey(AccessKey);
    reload();
  };
  formDialog(
    { title: `Create ${kind.toLowerCase()}`, label: "Create", submit, then },
    field("name", "Name", IAM_NAME),
    permissionFields(await suggestedBuckets(), { hint: "Optional. You can grant more later." }),
    kind === "User" && checkbox("hasKey", "Create an access key", true, "The user needs one to sign in and to use S3."),
    kind === "Role" && documentField("Trust policy", trustTemplate()),
  );
}

function listPage(kind) {
  const noun = kind.toLowerCase();
  const content = panel(async () => {
    const columns = [
      ["Name", (entity) => identityLink(kind, entity[`${kind}Name`])],
      kind !== "Role" && ["Status", statusBadge],
      ["Created", (entity) => time(entity.CreateDate), "number optional"],
    ];
    return table(columns, await iamList(`List${kind}s`, `${kind}s`), empty(noun, `No ${noun}s yet`));
  });
  const buttons = button(`Create ${noun}`, () => createIdentity(kind, content.reload), {
    kind: "primary",
    icon: "plus",
  });
  return [pageHeader({ title: `${kind}s`, subtitle: DESCRIPTIONS[kind], buttons }), card({}, content)];
}

function policyControls(identity, { PolicyName, PolicyArn }, reload) {
  const edit = async () => {
    const submit = ({ document }) => identity.call("Put*Policy", { PolicyName, PolicyDocument: document });
    const text = prettyJson(await identity.inlineDocument(PolicyName));
    formDialog(
      { title: `Edit ${PolicyName}`, submit, then: reload, done: "Policy saved" },
      documentField("Policy document", text),
    );
  };
  const remove = () =>
    confirmDialog({
      title: `Remove ${PolicyName}?`,
      label: "Remove",
      text: `The policy will no longer apply to ${identity.name}.`,
      submit: () =>
        PolicyArn ? identity.call("Detach*Policy", { PolicyArn }) : identity.call("Delete*Policy", { PolicyName }),
      then: reload,
    });
  return actions(
    !PolicyArn && iconButton(`Edit ${PolicyName}`, "edit", edit),
    iconButton(`Remove ${PolicyName}`, "trash", remove),
  );
}

/** Names the places that an inline policy mentions. */
function resourcesOf(document) {
  const arns = [JSON.parse(document).Statement].flat().flatMap((statement) => statement.Resource ?? []);
  const places = new Set(arns.map((arn) => arn.replace("arn:aws:s3:::", "")));
  return [...places].filter((place) => ![...places].some((other) => other.startsWith(`${place}/`))).join(", ");
}

function policiesCard(identity, login) {
  const content = panel(async (reload) => {
    const [attached, names] = await Promise.all([identity.attachedPolicies(), identity.inlinePolicies()]);
    const describe = async (PolicyName) => ({
      PolicyName,
      places: resourcesOf(await identity.inlineDocument(PolicyName)),
    });
    const columns = [
      [
        "Policy",
        (policy) =>
          policy.PolicyArn
            ? policyLink(policy.PolicyName, policy.PolicyArn)
            : [h("div", policy.PolicyName), h("small", policy.places)],
      ],
      ["Type", (policy) => (policy.isFromLogin ? "From login" : policy.PolicyArn ? "Managed" : "Inline"), "optional"],
      ["", (policy) => !policy.isFromLogin && policyControls(identity, policy, reload), "controls"],
    ];
    const ofLogin = list(login?.PolicyNames?.member).map((PolicyName) => ({ PolicyName, isFromLogin: true }));
    return table(columns, [...ofLogin, ...attached, ...(await Promise.all(names.map(describe)))], "No policies.");
  });
  const grant = async () =>
    formDialog(
      {
        title: "Grant bucket access",
        label: "Grant",
        submit: (values) => identity.grant(values),
        then: content.reload,
      },
      permissionFields(await suggestedBuckets(), { required: true }),
    );
  const attach = async () => {
    const options = (await iamList("ListPolicies", "Policies")).map((policy) => [policy.Arn, policy.PolicyName]);
    formDialog(
      {
        title: "Attach policy",
        label: "Attach",
        submit: (values) => identity.call("Attach*Policy", values),
        then: content.reload,
      },
      field("PolicyArn", "Policy", { options: [["", "Choose a policy"], ...options], required: true }),
    );
  };
  return card(
    { title: "Permissions", buttons: [button("Grant bucket access", grant), button("Attach policy", attach)] },
    content,
  );
}

function membershipsCard(identity) {
  const other = identity.kind === "User" ? "Group" : "User";
  const key = `${other}Name`;
  const content = panel(async (reload) => {
    const remove = (membership) =>
      iconButton(`Remove ${membership[key]}`, "close", () => leave(membership).then(reload));
    const columns = [
      [other, (membership) => identityLink(other, membership[key])],
      ["", (membership) => (membership.IsFromLogin ? badge("From login") : remove(membership)), "controls"],
    ];
    return table(columns, await identity.memberships(), other === "Group" ? "Not in any group." : "No members.");
  });
  const title = other === "Group" ? "Add to group" : "Add member";
  const add = async () =>
    formDialog(
      { title, label: "Add", submit: (values) => identity.call("AddUserToGroup", values), then: content.reload },
      field(key, other, { options: await listNames(other), required: true }),
    );
  return card(
    { title: other === "Group" ? "Groups" : "Members", buttons: button(title, add, { icon: "plus" }) },
    content,
  );
}

function trustCard(identity, role) {
  const submit = ({ document }) => identity.call("UpdateAssumeRolePolicy", { PolicyDocument: document });
  const text = prettyJson(decodeURIComponent(role.AssumeRolePolicyDocument));
  return card(
    { title: "Trust", subtitle: "Decides who may assume this role." },
    form({ submit, done: "Trust policy saved" }, documentField("Trust policy", text)),
  );
}

function detailPage(identity) {
  const { kind, name, noun } = identity;
  const content = panel(async (reload) => {
    const entity = (await identity.call("Get*"))[kind];
    const toggle = () => identity.call(entity.IsDisabled ? "Enable*" : "Disable*").then(reload);
    const boundary = entity.PermissionsBoundary?.PermissionsBoundaryArn;
    const summary = facts([
      ["Status", kind !== "Role" && statusBadge(entity)],
      ["ARN", h("code", entity.Arn)],
      ["Login", entity.Login?.Provider],
      ["Created", time(entity.CreateDate)],
      ["Boundary", boundary && policyLink(boundary.split("/").at(-1), boundary)],
    ]);
    const buttons = kind !== "Role" && button(`${entity.IsDisabled ? "Enable" : "Disable"} ${noun}`, toggle);
    const quota = kind === "User" && panel((reloadQuota) => quotaForm(entity.Arn, reloadQuota));
    return [
      h("div.columns", card({ title: "Details", buttons }, summary), kind !== "Role" && membershipsCard(identity)),
      policiesCard(identity, entity.Login),
      kind === "Role" && trustCard(identity, entity),
      kind === "User" && [
        keysCard(name),
        h("div.setting", card({ title: "Quota", subtitle: "Limits the buckets that this user has created." }, quota)),
      ],
    ];
  });
  const remove = () =>
    confirmDialog({
      title: `Delete ${name}?`,
      text: `This also removes the ${noun}'s ${kind === "User" ? "access keys and " : ""}inline policies. Buckets and objects remain.`,
      submit: () => identity.remove(),
      then: () => navigate([pathOf(kind)]),
      done: `${kind} deleted`,
    });
  const buttons = [
    button("Delete", remove, { icon: "trash" }),
    button("Check access", () => navigate(["check"], { kind, name }), { icon: "check" }),
  ];
  return [pageHeader({ title: name, trail: [link(`${kind}s`, [pathOf(kind)])], buttons }), content];
}

export function identityPage(kind) {
  return ({ path: [name] }) => (name ? detailPage(new Identity(kind, name)) : listPage(kind));
}
