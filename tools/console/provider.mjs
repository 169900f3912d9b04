// An OpenID Connect provider that signs everyone in as `dana`, and enforces PKCE.

import { createHash, generateKeyPairSync, randomUUID, sign } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import { text } from "node:stream/consumers";

export const CLIENT_ID = "stria-console";

export async function startProvider() {
  const { publicKey, privateKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });
  const authorizations = new Map();
  const encode = (value) => Buffer.from(JSON.stringify(value)).toString("base64url");

  function idToken(nonce) {
    const exp = Math.floor(Date.now() / 1000) + 300;
    const user = { sub: "1001", preferred_username: "dana", policy: "readonly" };
    const claims = { iss: issuer, aud: CLIENT_ID, ...user, exp, nonce };
    const signed = `${encode({ alg: "RS256", kid: "1" })}.${encode(claims)}`;
    return `${signed}.${sign("sha256", Buffer.from(signed), privateKey).toString("base64url")}`;
  }

  function redeem(form) {
    const request = authorizations.get(form.get("code"));
    authorizations.delete(form.get("code"));
    const challenge = createHash("sha256").update(form.get("code_verifier")).digest("base64url");
    const isValid =
      request?.get("code_challenge") === challenge &&
      request.get("code_challenge_method") === "S256" &&
      request.get("redirect_uri") === form.get("redirect_uri");
    return isValid ? { id_token: idToken(request.get("nonce")) } : { error: "invalid_grant" };
  }

  const server = createServer(async (request, response) => {
    const { pathname, searchParams } = new URL(request.url, issuer);
    if (pathname === "/authorize") {
      const code = randomUUID();
      authorizations.set(code, searchParams);
      const location = `${searchParams.get("redirect_uri")}?code=${code}&state=${searchParams.get("state")}`;
      return response.writeHead(302, { location }).end();
    }
    const documents = {
      "/.well-known/openid-configuration": {
        issuer,
        authorization_endpoint: `${issuer}/authorize`,
        token_endpoint: `${issuer}/token`,
        jwks_uri: `${issuer}/keys`,
      },
      "/keys": { keys: [{ ...publicKey.export({ format: "jwk" }), kid: "1", alg: "RS256" }] },
    };
    const body = pathname === "/token" ? redeem(new URLSearchParams(await text(request))) : documents[pathname];
    const headers = { "content-type": "application/json", "access-control-allow-origin": "*" };
    response.writeHead(body && !body.error ? 200 : 400, headers).end(JSON.stringify(body));
  });
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  const issuer = `http://127.0.0.1:${server.address().port}`;
  return issuer;
}
