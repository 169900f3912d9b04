// The server's settings and the signed-in user.
//
// A session lasts until its tab closes, and at most twelve hours. The secret key is never stored:
// only the signing keys of the session's dates are, in `sessionStorage`.

import { deriveDateKeys } from "./sigv4.js";

/** The console's own URL. Every request goes to a path below it. */
export const BASE_URL = new URL("..", import.meta.url).href;

/** A proxy may serve several consoles from one origin. */
const STORAGE_KEY = `stria.session ${BASE_URL}`;
const SESSION_MS_MAX = 12 * 3_600_000;
/** The server's clock may be corrected by this much between two page loads. */
const CLOCK_SLACK_MS = 900_000;

/** The contents of `config.json`: `signedHost`, `s3Url`, `s3Port`, `adminPort`, `region`, `oidc` and `hasLdap`. */
export const server = {};

/** Returns the URL of the S3 port; null if a proxy or a port mapping hides it, and no option names it. */
export function s3Endpoint() {
  const isDirect = location.port === String(server.adminPort);
  return server.s3Url ?? (isDirect ? `${location.protocol}//${location.hostname}:${server.s3Port}` : null);
}

/** The session, or null: a signer with `expiresMs`, `name`, `arn` and `access`. */
export let session = null;

let clockOffsetMs = 0;

/** Returns the server's time, so that signatures are valid even if this device's clock is wrong. */
export function nowMs() {
  return Date.now() + clockOffsetMs;
}

export async function loadSession() {
  const response = await fetch("config.json");
  if (!response.ok) throw new Error(await response.text());
  Object.assign(server, await response.json());
  clockOffsetMs = Date.parse(response.headers.get("date")) - Date.now() || 0;
  session = JSON.parse(sessionStorage.getItem(STORAGE_KEY));
}

export function createSigner({ accessKey, secretKey, token, expiresMs = Infinity }) {
  const endMs = Math.min(expiresMs, nowMs() + SESSION_MS_MAX);
  const dateKeys = deriveDateKeys(secretKey, nowMs() - CLOCK_SLACK_MS, endMs);
  return { accessKey, token: token || undefined, region: server.region, dateKeys, expiresMs: endMs };
}

export function saveSession(newSession) {
  session = newSession;
  sessionStorage.setItem(STORAGE_KEY, JSON.stringify(session));
}

/** Ends the session. Reloading discards everything that the page holds in memory. */
export function signOut(reason) {
  session = null;
  sessionStorage.clear();
  if (reason) sessionStorage.setItem("stria.reason", reason);
  else history.replaceState(null, "", location.pathname);
  location.reload();
}

/** Returns the reason why the previous session has ended, once. */
export function takeSignOutReason() {
  const reason = sessionStorage.getItem("stria.reason");
  sessionStorage.removeItem("stria.reason");
  return reason;
}
