// The sign-in page.

import { admin, iam, services, sts } from "../lib/api.js";
import { fill, h } from "../lib/dom.js";
import { field, form } from "../lib/form.js";
import { beginOidc, finishOidc, logIn } from "../lib/oidc.js";
import { createSigner, saveSession, server, takeSignOutReason } from "../lib/session.js";
import { notice } from "../lib/widgets.js";

const WRONG_CREDENTIALS = ["InvalidClientTokenId", "SignatureDoesNotMatch"];

function explain(error) {
  return WRONG_CREDENTIALS.includes(error.code) ? new Error("The access key or the secret key is wrong.") : error;
}

async function isReadOnly(signer) {
  const health = await admin("GET", "/health", { accept: [503], signer });
  if (health.status !== "read-only") return false;
  await admin("GET", "/cluster/status", { signer });
  return true;
}

/** Returns the owner of the credentials, or null if root signs in to a host that is read-only. */
async function identify(signer) {
  try {
    const { Arn: arn } = await sts("GetCallerIdentity", {}, signer);
    return { arn, name: arn.split(/[:/]/).at(-1) };
  } catch (error) {
    // Identities of the configuration file can use S3, but STS does not describe them.
    if (error.code === "AccessDenied" && error.message.includes("configuration file")) {
      return { arn: "", name: signer.accessKey };
    }
    // STS needs a quorum, but the admin port checks the credentials too.
    if (error.status === 503 && (await isReadOnly(signer))) return null;
    throw explain(error);
  }
}

/** Checks the credentials, and finds out which pages are of use to their owner. */
async function startSession(credentials) {
  const signer = createSigner(credentials);
  const identity = await identify(signer);
  if (!identity) {
    const access = { operator: true, iam: false, remotes: false, keys: false };
    return saveSession({ ...signer, arn: "", name: signer.accessKey, access });
  }
  const isAllowed = (request) =>
    request.then(
      () => true,
      (error) => error.status !== 403,
    );
  const [operator, users, remotes] = await Promise.all([
    isAllowed(admin("GET", "/cluster/leader", { signer })),
    isAllowed(iam("ListUsers", { MaxItems: 1 }, signer)),
    isAllowed(services("GET", "/-/v1/remotes", { signer })),
  ]);
  const keys = Boolean(identity.arn) && (!signer.token || identity.arn.includes(":user/external/"));
  saveSession({ ...signer, ...identity, access: { operator, iam: users, remotes, keys } });
}

function keyForm(onSignedIn) {
  const submit = async ({ accessKey, secretKey }) => {
    await startSession({ accessKey: accessKey.trim(), secretKey: secretKey.trim() });
    onSignedIn();
  };
  return form(
    { label: "Sign in", kind: "primary", submit },
    field("accessKey", "Access key", { required: true, autocomplete: "username", pattern: "[ -~]+" }),
    field("secretKey", "Secret key", { required: true, autocomplete: "current-password", type: "password" }),
  );
}

function directoryForm(onSignedIn) {
  const submit = async ({ LDAPUsername, LDAPPassword }) => {
    await startSession(await logIn("AssumeRoleWithLDAPIdentity", { LDAPUsername, LDAPPassword }));
    onSignedIn();
  };
  return form(
    { label: "Sign in with your company account", submit },
    field("LDAPUsername", "User name", { required: true, autocomplete: "username" }),
    field("LDAPPassword", "Password", { required: true, autocomplete: "current-password", type: "password" }),
  );
}

function oidcForm({ roles }) {
  const options = roles.map((arn) => [arn, arn.split("/").at(-1)]);
  return form(
    { label: "Continue with single sign-on", submit: ({ role = roles[0] }) => beginOidc(role) },
    roles.length > 1 && field("role", "Role", { options }),
  );
}

/** Resolves once the user has signed in. */
export async function signIn(root) {
  const reason = takeSignOutReason();
  let problem = reason && notice("neutral", reason);
  try {
    const credentials = await finishOidc();
    if (credentials) return await startSession(credentials);
  } catch (error) {
    problem = notice("bad", `Single sign-on has failed. ${error.message}`);
  }
  const unencrypted = "This connection is not encrypted. Sign in only on a network that you trust.";
  document.title = "Sign in · Stria";
  await new Promise((resolve) => {
    const content = h(
      "section.card",
      h("img", { src: "icon.svg", alt: "" }),
      h("h1", "Sign in to Stria"),
      problem,
      server.hasLdap && [directoryForm(resolve), h("p.divider", "or")],
      keyForm(resolve),
      server.oidc && [h("p.divider", "or"), oidcForm(server.oidc)],
      !isSecureContext && notice("warning", unencrypted),
    );
    const hint = h("p.muted", "Root credentials come from the options or ", h("code", "stria credentials"), ".");
    fill(root, h("main.sign-in", content, hint))
      .querySelector("input")
      .focus();
  });
}
