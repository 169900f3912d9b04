// Company logins against a real OpenLDAP and a real Keycloak, in Chromium and with `mc`, on a
// server with three drives. Keycloak comes from Maven and `mc` from conda-forge.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { existsSync, mkdirSync, rmSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { after, before, describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

import { TLS_FIXTURES, Tab, freePorts, launchBrowser, scratch, startServer } from "./harness.mjs";
import { mapPort } from "./proxy.mjs";

const KEYCLOAK = "26.7.3";
const CACHE = join(dirname(process.env.STRIA_CONSOLE_DIR), "logins");
const SUFFIX = "dc=example,dc=com";
const ADMIN = `cn=admin,${SUFFIX}`;
const CLIENT = { client_id: "stria", client_secret: "secret-of-the-client" };

const run = async (program, words, options) => (await promisify(execFile)(program, words, options)).stdout;
const passwordOf = (name) => `password-of-${name}`;
const dnOf = (name) => `uid=${name},${SUFFIX}`;

let browser, server, home;
const children = [];

/** Repeats `check` until it no longer throws. */
async function eventually(check, seconds = 60) {
  for (const deadline = Date.now() + 1000 * seconds; ; await sleep(250)) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

function startChild(program, words, env = {}) {
  const child = spawn(program, words, { env: { ...process.env, ...env }, stdio: "ignore" });
  children.push(child);
  process.on("exit", () => child.kill("SIGKILL"));
  return child;
}

/** Runs `mc` with these credentials as the alias `s`. */
function mc({ accessKey, secretKey, token }, ...words) {
  const user = [accessKey, secretKey, token].filter(Boolean).join(":");
  const env = { HOME: home, PATH: process.env.PATH, MC_HOST_s: server.endpoint.replace("://", `://${user}@`) };
  return run(join(CACHE, "mc/bin/mc"), words, { env });
}

const read = (credentials, path) => mc(credentials, "cat", `s/${path}`);
const isRefused = (credentials, path) => assert.rejects(read(credentials, path), /permissions|exist|expired|disabled/i);

async function createKey(credentials) {
  return JSON.parse(await mc(credentials, "--json", "admin", "accesskey", "create", "s"));
}

/** Calls STS without a signature. Returns the credentials, or throws the error code. */
async function logIn(Action, parameters) {
  const body = new URLSearchParams({ Action, Version: "2011-06-15", ...parameters });
  const text = await (await fetch(server.endpoint, { method: "POST", body })).text();
  const value = (name) => text.match(`<${name}>([^<]*)`)?.[1];
  if (value("Code")) throw new Error(`${value("Code")}: ${value("Message")}`);
  return { accessKey: value("AccessKeyId"), secretKey: value("SecretAccessKey"), token: value("SessionToken") };
}

/** Starts a server on which the group `analysts` may read `reports`, but not `payroll`. */
async function startStore(name, env) {
  await server?.stop();
  server = await startServer({ name, drives: 3, env });
  for (const Bucket of ["reports", "payroll"]) {
    await server.s3.createBucket({ Bucket });
    await server.s3.putObject({ Bucket, Key: "q1.txt", Body: Bucket });
  }
  await server.cli("group", "add", "analysts", "--can", "read:reports");
}

async function seesOnlyReports(tab, name) {
  await tab.see(name, tab.page.locator(".sidebar"));
  await tab.go("buckets/reports");
  await tab.see("q1.txt");
  await tab.go("buckets/payroll");
  await tab.see("You may not list this folder.");
}

before(async () => {
  home = scratch("home");
  if (!existsSync(join(CACHE, "mc/bin/mc"))) {
    await run("micromamba", ["create", "-y", "-c", "conda-forge", "-p", join(CACHE, "mc"), "minio-client"]);
  }
  browser = await launchBrowser();
});

after(async () => {
  children.forEach((child) => child.kill("SIGKILL"));
  await browser?.close();
  await server?.stop();
  rmSync(process.env.STRIA_CONSOLE_DIR, { recursive: true, maxRetries: 5 });
});

describe("OpenLDAP", { timeout: 600_000 }, () => {
  let url, slapd, startDirectory;

  const person = (name) =>
    `dn: ${dnOf(name)}\nobjectClass: inetOrgPerson\ncn: ${name}\nsn: ${name}\nuserPassword: ${passwordOf(name)}\n`;
  const membership = (change, name) =>
    `dn: cn=analysts,${SUFFIX}\nchangetype: modify\n${change}: member\nmember: ${dnOf(name)}\n`;
  const signIn = (name, password = passwordOf(name)) =>
    logIn("AssumeRoleWithLDAPIdentity", { LDAPUsername: name, LDAPPassword: password });

  function modify(...records) {
    const file = join(home, "change.ldif");
    writeFileSync(file, records.join("\n"));
    return run("ldapmodify", ["-a", "-x", "-H", url, "-D", ADMIN, "-w", passwordOf("admin"), "-f", file]);
  }

  before(async () => {
    const [folder, [port]] = [scratch("slapd"), await freePorts(1)];
    url = `ldap://127.0.0.1:${port}`;
    const settings = [
      ...["core", "cosine", "inetorgperson"].map((name) => `include /etc/ldap/schema/${name}.schema`),
      "modulepath /usr/lib/ldap\nmoduleload back_mdb",
      // Active Directory also accepts a name without a password, as an anonymous bind.
      "allow bind_anon_dn",
      `TLSCertificateFile ${TLS_FIXTURES}first.pem\nTLSCertificateKeyFile ${TLS_FIXTURES}first.key`,
      `database mdb\ndirectory ${folder}\nsuffix ${SUFFIX}\nrootdn ${ADMIN}\nrootpw ${passwordOf("admin")}\n`,
    ];
    writeFileSync(join(folder, "slapd.conf"), settings.join("\n"));
    startDirectory = () => startChild("/usr/sbin/slapd", ["-d0", "-f", join(folder, "slapd.conf"), "-h", url]);
    slapd = startDirectory();
    await eventually(() => modify(`dn: ${SUFFIX}\nobjectClass: domain\n`));
    const members = ["ann", "bob"].map((name) => `member: ${dnOf(name)}\n`).join("");
    await modify(
      ...["ann", "bob", "eve"].map(person),
      `dn: cn=analysts,${SUFFIX}\nobjectClass: groupOfNames\n${members}`,
    );
    await startStore("ldap", {
      SSL_CERT_FILE: `${TLS_FIXTURES}authority.pem`,
      MINIO_IDENTITY_LDAP_SERVER_ADDR: `127.0.0.1:${port}`,
      MINIO_IDENTITY_LDAP_SERVER_STARTTLS: "on",
      MINIO_IDENTITY_LDAP_LOOKUP_BIND_DN: ADMIN,
      MINIO_IDENTITY_LDAP_LOOKUP_BIND_PASSWORD: passwordOf("admin"),
      MINIO_IDENTITY_LDAP_USER_DN_SEARCH_BASE_DN: SUFFIX,
      MINIO_IDENTITY_LDAP_GROUP_SEARCH_BASE_DN: SUFFIX,
      STRIA_LDAP_SYNC_PERIOD: "1s",
    });
  });

  it("refuses wrong passwords, patterns, and users without a known group", async () => {
    await assert.rejects(signIn("ann", "wrong"), /AccessDenied/);
    await assert.rejects(signIn("ann", ""), /ValidationError/);
    await assert.rejects(signIn("an*", passwordOf("ann")), /AccessDenied/);
    await assert.rejects(signIn("eve"), /None of the user's policies and groups/);
    assert.doesNotMatch(await server.cli("user", "list"), /@ldap/);
  });

  it("takes the name from the directory, however it was typed", async () => {
    await signIn("\uff42ob", passwordOf("bob"));
    assert.deepEqual((await server.cli("user", "list")).match(/(?<=^ *)\S+@ldap/gm), ["bob@ldap"]);
  });

  it("signs in to the console with the permissions of a group", async () => {
    const tab = await Tab.open(browser, await mapPort(server.admin));
    await tab.fill({ "User name": "Ann", Password: passwordOf("ann") });
    await tab.click("Sign in with your company account");
    await seesOnlyReports(tab, "ann@ldap");
    await tab.go("keys");
    await tab.click("Create key");
    await tab.submit();
    await tab.see("Copy the secret key now.");
    await tab.close();
  });

  it("shows the groups that a login gives", async () => {
    const shown = await server.cli("user", "show", "bob@ldap");
    assert.match(shown, /groups +analysts \(from login\)[^]*can +group analysts/);
    assert.match(await server.cli("group", "show", "analysts"), /bob@ldap \(from login\)/);
    await assert.rejects(server.cli("group", "leave", "analysts", "bob@ldap"), /through a company login/);
  });

  it("lets sessions and keys follow the user's groups", async () => {
    const session = await signIn("bob");
    const key = await createKey(session);
    for (const credentials of [session, key]) {
      assert.equal(await read(credentials, "reports/q1.txt"), "reports");
      await isRefused(credentials, "payroll/q1.txt");
    }
    await modify(membership("delete", "bob"));
    await eventually(() => Promise.all([session, key].map((it) => isRefused(it, "reports/q1.txt"))));
    await modify(membership("add", "bob"));
    await eventually(() => read(key, "reports/q1.txt"));
  });

  it("ends the role sessions of a disabled user", async () => {
    const trust = join(home, "trust.json");
    const Statement = { Effect: "Allow", Action: "sts:AssumeRole", Principal: { AWS: "*" } };
    writeFileSync(trust, JSON.stringify({ Version: "2012-10-17", Statement }));
    const added = await server.cli("role", "add", "audit", "--trust-file", trust, "--can", "read:payroll", "--json");
    const assume = async (credentials) => {
      const tab = await Tab.open(browser, server.url);
      const call = async ([RoleArn, key]) => {
        const [{ sts }, { createSigner }] = await Promise.all([import("./lib/api.js"), import("./lib/session.js")]);
        return (await sts("AssumeRole", { RoleArn, RoleSessionName: "test" }, createSigner(key))).Credentials;
      };
      await tab.see("Sign in to Stria");
      const issued = await tab.page.evaluate(call, [JSON.parse(added).arn, credentials]);
      await tab.close();
      return { accessKey: issued.AccessKeyId, secretKey: issued.SecretAccessKey, token: issued.SessionToken };
    };
    const role = await assume(await createKey(await signIn("bob")));
    const sessions = [role, await assume(role)];
    for (const session of sessions) assert.equal(await read(session, "payroll/q1.txt"), "payroll");
    await server.cli("user", "disable", "bob@ldap");
    for (const session of sessions) await isRefused(session, "payroll/q1.txt");
    await server.cli("user", "enable", "bob@ldap");
  });

  it("keeps keys working while the directory is down", async () => {
    const key = await createKey(await signIn("bob"));
    slapd.kill();
    await eventually(() => assert.rejects(signIn("bob"), /IDPCommunicationError/));
    await sleep(3000);
    assert.equal(await read(key, "reports/q1.txt"), "reports");
    slapd = startDirectory();
    await eventually(() => signIn("bob"));
  });

  it("ends the access of a removed user, and gives a namesake none of it", async () => {
    const session = await signIn("ann");
    const key = await createKey(session);
    await server.cli("user", "allow", "ann@ldap", "read:payroll");
    assert.equal(await read(key, "payroll/q1.txt"), "payroll");
    await modify(`dn: ${dnOf("ann")}\nchangetype: delete\n`);
    await eventually(() => Promise.all([session, key].map((it) => isRefused(it, "reports/q1.txt"))));
    await assert.rejects(signIn("ann"), /AccessDenied/);
    assert.match(await server.cli("user", "list"), /ann@ldap +gone/);
    const question = ["--user", "ann@ldap", "--action", "GetObject", "--resource", "payroll/q1.txt"];
    assert.match(await server.cli("policy", "why", ...question), /may not perform[^]*no longer has the person/);

    await modify(person("ann"));
    const namesake = await signIn("ann");
    assert.equal(await read(namesake, "reports/q1.txt"), "reports");
    await isRefused(namesake, "payroll/q1.txt");
    await isRefused(key, "reports/q1.txt");
  });
});

describe("Keycloak", { timeout: 900_000 }, () => {
  let origin, issuer, settings;

  const mapper = (kind, claim, config) => ({
    name: claim,
    protocol: "openid-connect",
    protocolMapper: `oidc-${kind}-mapper`,
    config: { "claim.name": claim, "id.token.claim": "true", multivalued: "true", ...config },
  });
  const user = (name, rest) => ({
    ...{ id: name, username: name, firstName: name, lastName: name, email: `${name}@example.com`, enabled: true },
    credentials: [{ type: "password", value: passwordOf(name) }],
    ...rest,
  });

  async function tokensOf(realm, client, username) {
    const grant = { grant_type: "password", scope: "openid teams", username, password: passwordOf(username) };
    const body = new URLSearchParams({ ...grant, ...client });
    return (await fetch(`${origin}/realms/${realm}/protocol/openid-connect/token`, { method: "POST", body })).json();
  }

  async function signIn(name) {
    const { id_token: WebIdentityToken, error } = await tokensOf("main", CLIENT, name);
    if (error) throw new Error(error);
    return logIn("AssumeRoleWithWebIdentity", { WebIdentityToken });
  }

  async function administer(method, path, json) {
    const { access_token } = await tokensOf("master", { client_id: "admin-cli", scope: "openid" }, "admin");
    const headers = { authorization: `Bearer ${access_token}`, "content-type": "application/json" };
    const response = await fetch(`${origin}/admin/realms${path}`, { method, headers, body: JSON.stringify(json) });
    assert.ok(response.ok, await response.text());
  }

  /** Unpacks Keycloak once, and returns its start script. */
  async function install() {
    const script = join(CACHE, `keycloak-${KEYCLOAK}/bin/kc.sh`);
    if (existsSync(script)) return script;
    mkdirSync(CACHE, { recursive: true });
    const artifact = `-Dartifact=org.keycloak:keycloak-quarkus-dist:${KEYCLOAK}:tar.gz`;
    const places = [`-DoutputDirectory=${CACHE}`, `-Dmaven.repo.local=${join(CACHE, "repository")}`];
    await run("mvn", ["--quiet", "dependency:copy", artifact, ...places], { cwd: CACHE });
    await run("tar", ["xzf", `keycloak-quarkus-dist-${KEYCLOAK}.tar.gz`], { cwd: CACHE });
    return script;
  }

  before(async () => {
    const [script, [port]] = [await install(), await freePorts(1)];
    origin = `http://127.0.0.1:${port}`;
    issuer = `${origin}/realms/main`;
    const admin = { KC_BOOTSTRAP_ADMIN_USERNAME: "admin", KC_BOOTSTRAP_ADMIN_PASSWORD: passwordOf("admin") };
    startChild(script, ["start-dev", "--db=dev-mem", "--http-host=127.0.0.1", `--http-port=${port}`], admin);
    await eventually(() => administer("GET", ""), 400);
    const client = {
      ...{ clientId: CLIENT.client_id, secret: CLIENT.client_secret, directAccessGrantsEnabled: true },
      ...{ redirectUris: ["*"], webOrigins: ["*"], optionalClientScopes: ["teams"] },
      protocolMappers: [
        mapper("usermodel-realm-role", "realm_access.roles"),
        mapper("usermodel-property", "preferred_username", { "user.attribute": "username", multivalued: "false" }),
      ],
      defaultClientScopes: ["profile", "email"],
    };
    // Only a scope of its own yields the groups.
    const teams = { name: "teams", protocolMappers: [mapper("group-membership", "groups", { "full.path": "true" })] };
    const scopes = [teams, { name: "profile" }, { name: "email" }];
    await administer("POST", "", {
      realm: "main",
      enabled: true,
      roles: { realm: [{ name: "readwrite" }] },
      groups: [{ name: "analysts" }],
      clientScopes: scopes.map((scope) => ({ ...scope, protocol: "openid-connect" })),
      clients: [client],
      users: [user("ann", { realmRoles: ["readwrite"] }), user("bob", { groups: ["analysts"] }), user("eve")],
    });
    settings = {
      MINIO_IDENTITY_OPENID_CONFIG_URL: `${issuer}/.well-known/openid-configuration`,
      MINIO_IDENTITY_OPENID_CLIENT_ID: CLIENT.client_id,
      MINIO_IDENTITY_OPENID_CLIENT_SECRET: CLIENT.client_secret,
      MINIO_IDENTITY_OPENID_CLAIM_NAME: "realm_access.roles",
      MINIO_IDENTITY_OPENID_SCOPES: "openid,teams",
      STRIA_OIDC_GROUPS_CLAIM: "groups",
    };
    await startStore("keycloak", settings);
  });

  it("signs in to the console through a confidential client, with the permissions of a group", async () => {
    const tab = await Tab.open(browser, server.url);
    const config = await (await fetch(`${server.url}config.json`)).text();
    assert.ok(config.includes(issuer) && !config.includes(CLIENT.client_secret));
    await tab.click("Continue with single sign-on");
    await tab.page.locator("#username").fill("bob");
    await tab.page.locator("#password").fill(passwordOf("bob"));
    await tab.page.keyboard.press("Enter");
    await seesOnlyReports(tab, "bob@sso");
    await tab.close();
  });

  it("takes policies from a nested claim", async () => {
    const session = await signIn("ann");
    for (const credentials of [session, await createKey(session)]) {
      assert.equal(await read(credentials, "payroll/q1.txt"), "payroll");
    }
    await assert.rejects(signIn("eve"), /None of the user's policies and groups/);
  });

  it("ends the sessions and keys of a user who is disabled in Stria", async () => {
    const session = await signIn("bob");
    const key = await createKey(session);
    await server.cli("user", "disable", "bob@sso");
    await Promise.all([session, key].map((it) => isRefused(it, "reports/q1.txt")));
    await assert.rejects(signIn("bob"), /disabled/);
  });

  it("ends the keys of a removed user after the lifetime of its login", async () => {
    await startStore("short", { ...settings, STRIA_LOGIN_LIFETIME: "15s" });
    const key = await createKey(await signIn("ann"));
    assert.equal(await read(key, "payroll/q1.txt"), "payroll");
    await administer("DELETE", "/main/users/ann");
    await assert.rejects(signIn("ann"), /invalid_grant/);
    await eventually(() => isRefused(key, "payroll/q1.txt"));
  });
});
