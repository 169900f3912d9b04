// The console's frame and router.
//
// A page is a function of `{ path, query, signal }` that returns DOM nodes; `signal` aborts when
// the user leaves. Opening a URL never changes anything on the server. Hiding a page is only a
// convenience, because the server authorizes each request.

import { ApiError } from "./lib/api.js";
import { fill, h, href } from "./lib/dom.js";
import { icon } from "./lib/icons.js";
import { loadSession, nowMs, session, signOut } from "./lib/session.js";
import { uploadTray } from "./lib/uploads.js";
import { button, empty, failure, iconButton, pageHeader } from "./lib/widgets.js";
import { accessCheckPage } from "./pages/access-check.js";
import { bucketHistoryPage } from "./pages/bucket-history.js";
import { bucketRulesPage } from "./pages/bucket-rules.js";
import { bucketSettingsPage } from "./pages/bucket-settings.js";
import { bucketsPage } from "./pages/buckets.js";
import { hostsPage } from "./pages/hosts.js";
import { identityPage } from "./pages/identities.js";
import { jobsPage } from "./pages/jobs.js";
import { keysPage } from "./pages/keys.js";
import { ledgersPage } from "./pages/ledgers.js";
import { objectPage } from "./pages/object.js";
import { objectsPage } from "./pages/objects.js";
import { overviewPage } from "./pages/overview.js";
import { performancePage } from "./pages/performance.js";
import { policiesPage } from "./pages/policies.js";
import { replicationPage } from "./pages/replication.js";
import { signIn } from "./pages/sign-in.js";
import { snapshotPage } from "./pages/snapshot.js";

const BUCKET_PAGES = new Map([
  [undefined, objectsPage],
  ["object", objectPage],
  ["history", bucketHistoryPage],
  ["snapshots", snapshotPage],
  ["settings", bucketSettingsPage],
  ["rules", bucketRulesPage],
]);

const notFoundPage = () => [pageHeader({ title: "Not found" }), empty("search", "The console has no such page")];

function bucketRouter(route) {
  const [bucket, section] = route.path;
  return (bucket ? (BUCKET_PAGES.get(section) ?? notFoundPage) : bucketsPage)(route);
}

/**
 * Each page is `[name in the URL, label, icon, page, key of session.access that reveals it]`.
 * @type {{ heading?: string, pages: any[][] }[]}
 */
const MENU = [
  {
    pages: [
      ["overview", "Overview", "overview", overviewPage, "operator"],
      ["buckets", "Buckets", "bucket", bucketRouter],
      ["ledgers", "Ledgers", "ledger", ledgersPage],
      ["replication", "Replication and events", "replication", replicationPage, "remotes"],
    ],
  },
  {
    heading: "Access",
    pages: [
      ["users", "Users", "user", identityPage("User"), "iam"],
      ["groups", "Groups", "group", identityPage("Group"), "iam"],
      ["roles", "Roles", "role", identityPage("Role"), "iam"],
      ["policies", "Policies", "policy", policiesPage, "iam"],
      ["check", "Check access", "check", accessCheckPage, "iam"],
      ["keys", "My access keys", "key", keysPage, "keys"],
    ],
  },
  {
    heading: "System",
    pages: [
      ["hosts", "Hosts and drives", "hosts", hostsPage, "operator"],
      ["jobs", "Background jobs", "replication", jobsPage, "operator"],
      ["performance", "Performance", "activity", performancePage, "operator"],
    ],
  },
];

/** Other names by which a URL may refer to a page. */
const PAGE_ALIASES = new Map([["nodes", "hosts"]]);

const isVisible = ([, , , , access]) => !access || session.access[access];

function toggleTheme() {
  const systemTheme = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  const theme = (document.documentElement.dataset.theme ?? systemTheme) === "dark" ? "light" : "dark";
  if (theme === systemTheme) localStorage.removeItem("stria.theme");
  else localStorage.setItem("stria.theme", theme);
  document.documentElement.dataset.theme = theme;
}

function sidebar() {
  const entry = ([name, label, iconName]) => h("a", { href: href([name]), "data-page": name }, icon(iconName), label);
  const group = ({ heading, pages }) =>
    pages.some(isVisible) && [heading && h("span.menu-heading", heading), pages.filter(isVisible).map(entry)];
  const setOpen = (isOpen) => (toggle.ariaExpanded = String(element.classList.toggle("open", isOpen)));
  const toggle = iconButton("Menu", "menu", () => setOpen());
  const element = h(
    "aside.sidebar",
    h("header", h("a.brand", { href: "#/" }, h("img", { src: "icon.svg", alt: "" }), "Stria"), toggle),
    h("nav", { "aria-label": "Main", onclick: () => setOpen(false) }, MENU.map(group)),
    h(
      "footer",
      h("span", { title: session.arn }, h("small", "Signed in as"), h("strong", session.name)),
      iconButton("Switch between light and dark", "theme", toggleTheme),
      iconButton("Sign out", "signOut", () => signOut()),
    ),
  );
  setOpen(false);
  return element;
}

function render(hash, signal) {
  const [, pathText, search] = hash.match(/^#?\/?([^?]*)\??(.*)$/);
  const [first, ...path] = pathText.split("/").map(decodeURIComponent);
  const name = PAGE_ALIASES.get(first) || first || (session.access.operator ? "overview" : "buckets");
  for (const entry of document.querySelectorAll("[data-page]")) {
    entry.ariaCurrent = entry.getAttribute("data-page") === name ? "page" : null;
  }
  const [, label, , page = notFoundPage, access] =
    MENU.flatMap(({ pages }) => pages).find(([known]) => known === name) ?? [];
  if (access === "operator" && !session.access.operator) {
    const denial = new ApiError(403, "AccessDenied", "This page needs the permission stria:ViewCluster.");
    return [pageHeader({ title: label }), failure(denial)];
  }
  return page({ path, query: Object.fromEntries(new URLSearchParams(search)), signal });
}

function startRouter(main) {
  let visit = null;
  const show = () => {
    visit?.abort();
    visit = new AbortController();
    document.querySelectorAll("dialog").forEach((dialog) => dialog.close());
    try {
      fill(main, render(location.hash, visit.signal));
    } catch (error) {
      fill(main, pageHeader({ title: "Error" }), failure(error));
    }
    const heading = main.querySelector("h1");
    document.title = `${heading.textContent} · Stria`;
    scrollTo(0, 0);
    heading.focus({ preventScroll: true });
  };
  addEventListener("hashchange", show);
  show();
}

async function start(root) {
  const theme = localStorage.getItem("stria.theme");
  if (theme) document.documentElement.dataset.theme = theme;
  await loadSession();
  if (!session) await signIn(root);
  const endIfExpired = () => session && nowMs() >= session.expiresMs && signOut("Your session has expired.");
  setInterval(endIfExpired, 10_000);
  const main = h("main");
  const skip = button("Skip to content", () => main.querySelector("h1").focus(), { kind: "skip" });
  fill(root, h("div.frame", skip, sidebar(), main, uploadTray));
  startRouter(main);
}

const root = document.getElementById("app");
start(root).catch((error) => fill(root, h("main", failure(error))));
