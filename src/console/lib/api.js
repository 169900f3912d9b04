// Clients of the server's APIs. Every request is signed here, as the signed-in user.
//
// They use XMLHttpRequest, which reports upload progress and parses XML under Trusted Types.
// Requests go to the console's own origin. Their signatures cover the host `server.signedHost` and
// the API's own path, so it does not matter what a proxy makes of the URL.

import { BASE_URL, nowMs, server, session, signOut } from "./session.js";
import { hashBody, randomHex, toBase64, toBytes, toHex } from "./sha256.js";
import { encode, encodeQuery, presign, signHeaders } from "./sigv4.js";
import { fromXml, list, toXml } from "./xml.js";

/** Error codes that mean that the session's credentials no longer work. */
const SESSION_ERRORS = ["ExpiredToken", "InvalidAccessKeyId", "InvalidClientTokenId", "InvalidToken"];

export class ApiError extends Error {
  /** `status` is 0 if no response has arrived. */
  constructor(status, code, message) {
    super(message);
    this.status = status;
    this.code = code;
  }
}

/** Returns the root element of a response, if it has one. Parsing an empty body logs an error. */
function xmlOf(xhr) {
  return xhr.responseText.startsWith("<") ? xhr.responseXML?.documentElement : undefined;
}

function errorOf(xhr, status = xhr.status) {
  const isJson = xhr.getResponseHeader("content-type")?.includes("json") && xhr.responseText;
  const json = isJson ? JSON.parse(xhr.responseText) : {};
  const field = (name) => xmlOf(xhr)?.querySelector(name)?.textContent;
  const code = field("Code") ?? json.code ?? xhr.getResponseHeader("x-minio-error-code") ?? "";
  // An HTML page comes from a proxy.
  const text = xhr.getResponseHeader("content-type")?.includes("html") ? "" : xhr.responseText.trim();
  const message = field("Message") ?? json.message ?? text;
  return new ApiError(status, code, message || `${xhr.status} ${xhr.statusText}`);
}

/**
 * Returns the URL of a path of the API `s3` or `admin`. Characters that a proxy could take for
 * syntax once it has decoded them are escaped with `~` instead of `%`, which the server reverses.
 */
function urlOf(api, path) {
  const escaped = path.replaceAll("~", "%7E").replace(/(?<=\/)\//g, "%2F");
  return `${BASE_URL}${api}${escaped.replace(/%(?!2[0146-9AC]|3[AD]|40|[89A-F])/g, "~")}`;
}

function transmit({ method, api, path, query, signal, onProgress }, headers, body) {
  return new Promise((resolve, reject) => {
    signal?.throwIfAborted();
    const xhr = new XMLHttpRequest();
    const search = encodeQuery(query);
    const abort = () => xhr.abort();
    xhr.open(method, `${urlOf(api, path)}${search && `?${search}`}`);
    for (const [name, value] of Object.entries(headers)) xhr.setRequestHeader(name, value);
    xhr.setRequestHeader("cache-control", "no-cache, no-store");
    if (onProgress) xhr.upload.onprogress = (event) => onProgress(event.loaded);
    xhr.onload = () => resolve(xhr);
    xhr.onerror = () => reject(new ApiError(0, "Unreachable", `Cannot reach ${location.origin}.`));
    xhr.onabort = () => reject(signal?.reason);
    xhr.onloadend = () => signal?.removeEventListener("abort", abort);
    signal?.addEventListener("abort", abort);
    xhr.send(body.length > 0 ? body : null);
  });
}

/** Returns the session, or ends it if it has expired. */
function currentSigner() {
  if (session && nowMs() < session.expiresMs) return session;
  if (session) signOut("Your session has expired.");
  throw new ApiError(403, "ExpiredToken", "Your session has expired.");
}

/**
 * Sends a request. `signer` replaces the session's credentials, and null sends no signature.
 * Statuses from 400 on are thrown as `ApiError`, unless they are in `accept`.
 */
async function send(options) {
  const request = { method: "GET", api: "s3", host: server.signedHost, service: "s3", query: {}, ...options };
  const body = toBytes(request.body ?? "");
  const digest = await hashBody(body);
  let headers = { ...request.headers };
  if (request.hasChecksum) headers["x-amz-checksum-sha256"] = toBase64(digest);
  if (request.signer !== null) {
    const signed = { ...request, headers, payloadHash: toHex(digest), nowMs: nowMs() };
    headers = signHeaders(request.signer ?? currentSigner(), signed);
  }
  const xhr = await transmit(request, headers, body);
  if (xhr.status < 400 || request.accept?.includes(xhr.status)) return xhr;
  const error = errorOf(xhr);
  if (session && SESSION_ERRORS.includes(error.code)) signOut("Your credentials are no longer valid.");
  throw error;
}

/**
 * Resolves to `fallback` if a request fails with one of these statuses.
 * @type {<T>(statuses: number[], promise: Promise<T>, fallback?: any) => Promise<T>}
 */
export function unless(statuses, promise, fallback = null) {
  return promise.catch((error) => {
    if (statuses.includes(error.status)) return fallback;
    throw error;
  });
}

/**
 * Stands in for a list that the user may not read.
 * @returns {never[]}
 */
export const noneIfRefused = () => [];

/** Encodes a key. Browsers remove `.` and `..` segments, so such a key becomes one segment. */
export function encodeKey(key) {
  const segments = key.split("/");
  return segments.some(isDotSegment) ? encode(key) : segments.map(encode).join("/");
}

const isDotSegment = (segment) => segment === "." || segment === "..";

function pathOf({ bucket, key }) {
  if (isDotSegment(bucket) || isDotSegment(key)) {
    throw new ApiError(400, "InvalidURI", "Browsers cannot address the names . and .. in a URL.");
  }
  return `/${bucket ? encode(bucket) : ""}${key ? `/${encodeKey(key)}` : ""}`;
}

/** Sends an S3 request to `{ bucket, key, versionId }`, all optional, and returns the response. */
export async function s3Request(method, target, options = {}) {
  const query = { versionId: target.versionId, ...options.query };
  return send({ ...options, method, path: pathOf(target), query });
}

/** Sends an S3 request and returns its XML. `xml` is the body, as `[root element, content]`. */
export async function s3(method, target, /** @type {Options} */ { xml, ...options } = {}) {
  if (xml) options = { hasChecksum: true, ...options, body: toXml(...xml) };
  const xhr = await s3Request(method, target, options);
  const root = xmlOf(xhr);
  // A slow copy or completion can fail after its status has been sent.
  if (root?.localName === "Error") throw errorOf(xhr, 500);
  return (root && fromXml(root)) || {};
}

/** Reads a subresource such as `tagging`. It is empty if it is not configured. */
export async function getConfig(target, name) {
  try {
    return await s3("GET", target, { query: { [name]: "" } });
  } catch (error) {
    if (error.status === 404 && !["NoSuchBucket", "NoSuchKey"].includes(error.code)) return {};
    throw error;
  }
}

/** Writes a subresource, or deletes it if `content` is null. */
export function putConfig(target, name, root, content) {
  const query = { [name]: "" };
  return content === null ? s3("DELETE", target, { query }) : s3("PUT", target, { query, xml: [root, content] });
}

export async function listBuckets() {
  return list((await s3("GET", {})).Buckets?.Bucket);
}

/** Returns a URL that reads an object, at the S3 port `origin` or else through the console. */
export function presignedUrl(target, seconds, parameters = {}, origin = null) {
  const [path, query] = [pathOf(target), { versionId: target.versionId, ...parameters }];
  const host = origin ? new URL(origin).host : server.signedHost;
  const search = presign(currentSigner(), { host, service: "s3", path, query, nowMs: nowMs() }, seconds);
  return `${origin ? origin + path : urlOf("s3", path)}?${search}`;
}

async function queryApi(service, version, action, parameters, signer) {
  const body = encodeQuery({ Action: action, Version: version, ...parameters });
  const headers = { "content-type": "application/x-www-form-urlencoded" };
  const xhr = await send({ method: "POST", path: "/", service, headers, body, signer });
  return fromXml(xmlOf(xhr))[`${action}Result`] ?? {};
}

export const iam = (action, parameters, signer) => queryApi("iam", "2010-05-08", action, parameters, signer);
export const sts = (action, parameters, signer) => queryApi("sts", "2011-06-15", action, parameters, signer);

/** Returns the members of `field` from all pages of an IAM listing. */
export async function iamList(action, field, parameters = {}) {
  const members = [];
  let page = {};
  do {
    page = await iam(action, { ...parameters, MaxItems: 1000, Marker: page.Marker });
    members.push(...list(page[field]?.member));
  } while (page.IsTruncated === "true");
  return members;
}

function bodyOf(xhr) {
  const isJson = xhr.getResponseHeader("content-type")?.includes("json");
  return isJson ? JSON.parse(xhr.responseText) : xhr.responseText;
}

const fillIn = (path, params) => path.replace(/{(\w+)}/g, (_, name) => encode(String(params[name])));

/**
 * Calls the services API.
 * @type {ManagementApi}
 */
export async function services(method, route, { json, params, ...options } = {}) {
  const body = json && JSON.stringify(json);
  return bodyOf(await send({ ...options, method, service: "stria", path: fillIn(route, params), body }));
}

/** Calls the ledger API, and returns the response. */
export function ledgerRequest(method, name, route, options = {}) {
  return send({ ...options, method, path: `/-/ledger/${encode(name)}${route && `/${route}`}` });
}

export const ledger = async (...request) => bodyOf(await ledgerRequest(...request));

/**
 * Calls the admin API, which accepts only signed requests from the console, and each command only once.
 * @type {ManagementApi}
 */
export async function admin(method, route, { params, ...options } = {}) {
  const [path, headers] = [fillIn(route, params), { "x-stria-nonce": randomHex(8) }];
  return bodyOf(await send({ ...options, method, api: "admin", service: "stria", path, headers }));
}
