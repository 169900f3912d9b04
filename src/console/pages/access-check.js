// Explains why a request is allowed or denied. The server evaluates the policies.

import { iam } from "../lib/api.js";
import { fill, h } from "../lib/dom.js";
import { field, fieldRow, form } from "../lib/form.js";
import { prettyJson } from "../lib/format.js";
import { card, codeBlock, empty, notice, pageHeader } from "../lib/widgets.js";
import { list } from "../lib/xml.js";
import { obstacleOf } from "./identities.js";

const KINDS = ["User", "Group", "Role", "Access key"];
const COMMON_ACTIONS = [
  "GetObject",
  "PutObject",
  "DeleteObject",
  "ListBucket",
  "CreateBucket",
  "DeleteBucket",
  "PutBucketPolicy",
];

function contextOf(text) {
  const entries = text
    .split("\n")
    .filter((line) => line.trim())
    .flatMap((line, i) => {
      const [, name, value] = line.match(/^\s*([^=\s]+)\s*=\s*(.*)$/) ?? [];
      if (!name) throw new Error(`Write the condition “${line}” as KEY=VALUE.`);
      const entry = `ContextEntries.member.${i + 1}`;
      return [
        [`${entry}.ContextKeyName`, name],
        [`${entry}.ContextKeyValues.member.1`, value],
      ];
    });
  return Object.fromEntries(entries);
}

async function simulate({ kind, name, action, resource, context }) {
  const entity = kind === "Access key" ? null : (await iam(`Get${kind}`, { [`${kind}Name`]: name }))[kind];
  const isArn = resource === "*" || resource.startsWith("arn:");
  const { EvaluationResults } = await iam("SimulatePrincipalPolicy", {
    ...(entity ? { PolicySourceArn: entity.Arn } : { AccessKeyId: name }),
    "ActionNames.member.1": action.includes(":") ? action : `s3:${action}`,
    "ResourceArns.member.1": isArn ? resource : `arn:aws:s3:::${resource.replace(/^s3:\/\//, "")}`,
    ...contextOf(context),
  });
  return { ...list(EvaluationResults.member)[0], obstacle: entity && obstacleOf(entity) };
}

function sourceOf({ HolderType: type, HolderName: holder, PolicyName: policy }) {
  const sources = {
    bucket: `The policy of the bucket ${holder}`,
    boundary: `The permissions boundary “${policy}” of ${holder}`,
    key: `The policy of the access key ${holder}`,
    login: `The policy “${policy}” from the login of ${holder}`,
    root: `The root user's policy “${policy}”`,
  };
  return sources[type] ?? `The policy “${policy}” of the ${type} ${holder}`;
}

function reasonOfDenial(result) {
  if (result.EvalDecision === "explicitDeny") return "An explicit deny overrides every allow.";
  if (result.PermissionsBoundaryDecisionDetail?.AllowedByPermissionsBoundary === "false") {
    return "The permissions boundary does not allow it.";
  }
  if (result.AccessKeyDecisionDetail?.AllowedByKeyPolicy === "false")
    return "The access key's own policy does not allow it.";
  if (result.OtherAccountDecisionDetail?.AllowedByIdentityPolicies === "true") {
    return "The bucket belongs to another account, and its policy does not allow it.";
  }
  return "No policy allows it.";
}

function explanation({ kind, name }, result) {
  const isAllowed = result.EvalDecision === "allowed";
  const may = isAllowed && !result.obstacle;
  const request = [
    name,
    may ? " may perform " : " may not perform ",
    h("code", result.EvalActionName),
    " on ",
    h("code", result.EvalResourceName),
    ".",
  ];
  const missing = list(result.MissingContextValues?.member);
  const statement = (matched) => [
    h("p", `${sourceOf(matched)} ${isAllowed ? "allows" : "denies"} it:`),
    matched.Statement && codeBlock(prettyJson(matched.Statement)),
  ];
  return [
    notice(may ? "good" : "bad", h("strong", may ? "Allowed. " : "Denied. "), request),
    result.obstacle &&
      notice("warning", `${result.obstacle}: the ${kind.toLowerCase()}'s policies have no effect at present.`),
    !isAllowed && h("p", reasonOfDenial(result)),
    list(result.MatchedStatements?.member).map(statement),
    missing.length > 0 &&
      notice("neutral", `The policies also depend on ${missing.join(", ")}. Enter values under Conditions.`),
    h("small", `This covers policies, but not ACLs${kind === "Access key" ? ", nor whether the key works" : ""}.`),
  ];
}

export function accessCheckPage({ query }) {
  const result = h(
    "div.panel",
    { "aria-live": "polite" },
    empty("check", "Describe a request", "The answer quotes the statement that decides it."),
  );
  const submit = async (values) => fill(result, explanation(values, await simulate(values)));
  const question = form(
    { label: "Check", kind: "primary", submit },
    fieldRow(
      field("kind", "Type", { options: KINDS, value: query.kind }),
      field("name", "Name", { value: query.name, required: true }),
    ),
    field("action", "Action", {
      suggestions: COMMON_ACTIONS.map((action) => `s3:${action}`),
      placeholder: "s3:GetObject",
      required: true,
    }),
    field("resource", "Resource", {
      placeholder: "docs/reports/q3.pdf",
      hint: "A bucket, an object, an ARN or *",
      required: true,
    }),
    field("context", "Conditions", {
      type: "textarea",
      rows: 2,
      placeholder: "aws:SourceIp=192.0.2.1",
      hint: "Optional. One KEY=VALUE on each line.",
    }),
  );
  return [
    pageHeader({ title: "Check access", subtitle: "Find out why a request is allowed or denied." }),
    h("div.columns", card({ title: "Request" }, question), card({ title: "Result" }, result)),
  ];
}
