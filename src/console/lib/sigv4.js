// AWS Signature Version 4, for headers and for presigned URLs.
//
// A signer has `accessKey`, `region`, an optional `token`, and `dateKeys` instead of a secret key.

import { fromBase64, hmac, sha256, toBase64, toHex } from "./sha256.js";

const ALGORITHM = "AWS4-HMAC-SHA256";
const DAY_MS = 86_400_000;

/** Percent-encodes everything except the unreserved characters of RFC 3986. */
export function encode(text) {
  const escape = (letter) => `%${letter.charCodeAt(0).toString(16).toUpperCase()}`;
  return encodeURIComponent(text).replace(/[!'()*]/g, escape);
}

/** Returns the canonical query string. Parameters whose value is undefined are omitted. */
export function encodeQuery(query) {
  return Object.entries(query)
    .filter(([, value]) => value !== undefined)
    .map(([name, value]) => [encode(name), encode(value)])
    .sort(([a], [b]) => (a < b ? -1 : 1))
    .map((pair) => pair.join("="))
    .join("&");
}

const timestamp = (ms) => new Date(ms).toISOString().replace(/[-:]|\.\d+/g, "");
const dateOf = (ms) => timestamp(ms).slice(0, 8);

/** Derives the keys of the UTC dates in a period. They cannot sign for any other date. */
export function deriveDateKeys(secretKey, fromMs, untilMs) {
  const keys = {};
  for (let ms = fromMs - (fromMs % DAY_MS); ms <= untilMs; ms += DAY_MS) {
    keys[dateOf(ms)] = toBase64(hmac(`AWS4${secretKey}`, dateOf(ms)));
  }
  return keys;
}

const scopeOf = (signer, { service, nowMs }) => [dateOf(nowMs), signer.region, service, "aws4_request"];

function signatureOf(signer, request) {
  const names = Object.keys(request.headers).sort();
  const lines = names.map((name) => `${name}:${String(request.headers[name]).trim().replace(/ +/g, " ")}\n`);
  const { method, query, payloadHash, nowMs } = request;
  const path = request.path.replaceAll("%2F", "/");
  const canonical = [method, path, encodeQuery(query), lines.join(""), names.join(";"), payloadHash];
  const [date, ...scope] = scopeOf(signer, request);
  const key = scope.reduce((parent, part) => hmac(parent, part), fromBase64(signer.dateKeys[date]));
  const digest = toHex(sha256(canonical.join("\n")));
  return toHex(hmac(key, [ALGORITHM, timestamp(nowMs), [date, ...scope].join("/"), digest].join("\n")));
}

/** Returns the request's headers with a signature. Header names must be in lower case. */
export function signHeaders(signer, request) {
  const headers = {
    ...request.headers,
    "x-amz-date": timestamp(request.nowMs),
    "x-amz-content-sha256": request.payloadHash,
    ...(signer.token && { "x-amz-security-token": signer.token }),
  };
  const signed = { ...headers, host: request.host };
  const fields = [
    `Credential=${signer.accessKey}/${scopeOf(signer, request).join("/")}`,
    `SignedHeaders=${Object.keys(signed).sort().join(";")}`,
    `Signature=${signatureOf(signer, { ...request, headers: signed })}`,
  ];
  return { ...headers, authorization: `${ALGORITHM} ${fields.join(", ")}` };
}

/** Returns the query string with which anyone can GET the resource for `seconds`. */
export function presign(signer, request, seconds) {
  const query = {
    ...request.query,
    "X-Amz-Algorithm": ALGORITHM,
    "X-Amz-Credential": `${signer.accessKey}/${scopeOf(signer, request).join("/")}`,
    "X-Amz-Date": timestamp(request.nowMs),
    "X-Amz-Expires": seconds,
    "X-Amz-Security-Token": signer.token,
    "X-Amz-SignedHeaders": "host",
  };
  const headers = { host: request.host };
  const signed = { ...request, method: "GET", query, headers, payloadHash: "UNSIGNED-PAYLOAD" };
  const signature = signatureOf(signer, signed);
  return `${encodeQuery(query)}&X-Amz-Signature=${signature}`;
}
