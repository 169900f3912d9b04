// Sign-in with OpenID Connect: the authorization code flow with PKCE (RFC 7636).
//
// The ID token is exchanged for temporary credentials and then dropped. The server verifies
// it; this module only checks that the response belongs to the sign-in that this tab has started.

import { services, sts } from "./api.js";
import { server } from "./session.js";
import { fromBase64, randomHex, sha256, toBase64 } from "./sha256.js";

const STORAGE_KEY = "stria.oidc";

const redirectUri = () => location.origin + location.pathname;
const toBase64Url = (bytes) => toBase64(bytes).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");

async function askProvider(url, options) {
  const response = await fetch(url, { ...options, credentials: "omit" }).catch(() => {
    throw new Error(`Cannot reach ${url}. The provider must allow requests from ${location.origin}.`);
  });
  const body = await response.json().catch(() => ({}));
  if (!response.ok) throw new Error(body.error_description ?? body.error ?? `${url}: ${response.status}`);
  return body;
}

/** Sends the browser to the provider. */
export async function beginOidc(role) {
  const provider = await askProvider(`${server.oidc.issuer}/.well-known/openid-configuration`);
  const url = new URL(provider.authorization_endpoint);
  if (!["http:", "https:"].includes(url.protocol)) throw new Error("The provider's sign-in URL is invalid.");
  const [state, nonce, verifier] = [randomHex(16), randomHex(16), randomHex(32)];
  const pending = { role, state, nonce, verifier, tokenUrl: provider.token_endpoint, page: location.hash };
  sessionStorage.setItem(STORAGE_KEY, JSON.stringify(pending));
  const parameters = {
    response_type: "code",
    client_id: server.oidc.client,
    redirect_uri: redirectUri(),
    scope: server.oidc.scopes,
    state,
    nonce,
    code_challenge: toBase64Url(sha256(verifier)),
    code_challenge_method: "S256",
  };
  for (const [name, value] of Object.entries(parameters)) url.searchParams.set(name, value);
  location.assign(url);
}

function claimsOf(token) {
  const payload = token.split(".")[1].replaceAll("-", "+").replaceAll("_", "/");
  return JSON.parse(new TextDecoder().decode(fromBase64(payload)));
}

/** Exchanges a code for tokens. Only the server knows the secret of a confidential client. */
function redeem(grant, tokenUrl) {
  if (server.oidc.hasSecret) return services("POST", "/-/v1/oidc/token", { json: grant, signer: null });
  const body = new URLSearchParams({ ...grant, grant_type: "authorization_code", client_id: server.oidc.client });
  return askProvider(tokenUrl, { method: "POST", body });
}

/** Calls an STS action that needs no signature, and returns its credentials. */
export async function logIn(action, parameters) {
  const { Credentials } = await sts(action, parameters, null);
  return {
    accessKey: Credentials.AccessKeyId,
    secretKey: Credentials.SecretAccessKey,
    token: Credentials.SessionToken,
    expiresMs: Date.parse(Credentials.Expiration),
  };
}

/** Returns temporary credentials if the provider has just redirected here, and otherwise null. */
export async function finishOidc() {
  const response = new URLSearchParams(location.search);
  if (!response.has("state")) return null;
  const pending = JSON.parse(sessionStorage.getItem(STORAGE_KEY));
  sessionStorage.removeItem(STORAGE_KEY);
  history.replaceState(null, "", location.pathname + (pending?.page ?? ""));
  if (pending?.state !== response.get("state")) throw new Error("This sign-in was not started in this tab.");
  if (response.has("error")) throw new Error(response.get("error_description") ?? response.get("error"));

  const grant = { code: response.get("code"), redirect_uri: redirectUri(), code_verifier: pending.verifier };
  const { id_token: token } = await redeem(grant, pending.tokenUrl);
  if (!token) throw new Error("The provider has not returned an ID token.");
  const claims = claimsOf(token);
  if (claims.nonce !== pending.nonce) throw new Error("The ID token belongs to another sign-in.");

  const name = String(claims.preferred_username ?? claims.email ?? claims.sub);
  const parameters = {
    RoleArn: pending.role,
    RoleSessionName: name
      .replace(/[^\w+=,.@-]/g, "-")
      .slice(0, 64)
      .padEnd(2, "-"),
    WebIdentityToken: token,
  };
  return logIn("AssumeRoleWithWebIdentity", parameters);
}
