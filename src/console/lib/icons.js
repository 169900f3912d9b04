// Line icons on a grid of 24 by 24.

import { svg } from "./dom.js";

const circle = (x, y, r) => `M${x - r} ${y}a${r} ${r} 0 1 0 ${2 * r} 0a${r} ${r} 0 1 0 ${-2 * r} 0`;

const PATHS = {
  activity: "M3 13h4l2.5-7 5 13 2.5-6h4",
  alert: "M12 4 21 20H3zM12 10v4.5M12 17.2v.1",
  bucket: "M4 7a8 3 0 1 0 16 0A8 3 0 1 0 4 7l2 11.5a6 2.5 0 0 0 12 0L20 7",
  check: `${circle(12, 12, 9)}M8 12.5l3 3 5-6.5`,
  close: "M6.5 6.5l11 11m0-11-11 11",
  copy: "M9 9h11v11H9zM5.5 15H4V4h11v1.5",
  download: "M12 4v11m-4.5-4.5L12 15l4.5-4.5M5 20h14",
  edit: "M4 20l1-4.5L16.5 4 20 7.5 8.5 19zM14 6.5l3.5 3.5",
  file: "M6 3h8l5 5v13H6zM14 3v5h5",
  folder: "M3 5.5h6.5l2 2.5H21v11H3z",
  group: `${circle(9, 8.5, 3.5)}M2.5 20a6.5 5.5 0 0 1 13 0M16 5.2a3.5 3.5 0 0 1 0 6.6M18 15.3q3.5 1.3 3.5 4.7`,
  history: "M4 12a8 8 0 1 0 2.6-5.9L4 8.5M4 4v4.5h4.5M12 8v4.5l3 1.8",
  info: `${circle(12, 12, 9)}M12 11v5.5M12 7.7v.1`,
  key: `${circle(8, 15.5, 4.5)}M11.3 12.2 19.5 4M16 7.5l3 3`,
  ledger: "M5 3h14v18H5zM9 8h6M9 12h6M9 16h3",
  lock: "M5.5 11h13v9.5h-13zM8 11V8a4 4 0 0 1 8 0v3",
  menu: "M4 7h16M4 12h16M4 17h16",
  hosts: "M4 4h16v6.5H4zM4 13.5h16V20H4zM7.5 7.3h.1M7.5 16.8h.1",
  overview: "M4 4h6.5v9H4zM13.5 4H20v5h-6.5zM13.5 12H20v8h-6.5zM4 16h6.5v4H4z",
  plus: "M12 5v14M5 12h14",
  policy: "M12 3l7.5 3v6q0 6-7.5 9-7.5-3-7.5-9V6z",
  replication: "M4 8h15m-4-4 4 4-4 4M20 16H5m4-4-4 4 4 4",
  role: `M4 5h16v15H4z${circle(12, 11, 2.5)}M7.5 20a4.5 4 0 0 1 9 0`,
  search: `${circle(10.5, 10.5, 6.5)}M15.3 15.3 20 20`,
  share: "M13 5h6v6M19 5l-8.5 8.5M9 6H5v13h13v-4",
  signOut: "M10 4H5v16h5M10 12h10m-4-4 4 4-4 4",
  theme: `${circle(12, 12, 8.5)}M12 3.5v17M12 9l4-4M12 14l7-6.5M12 19l8.3-7.5`,
  trash: "M4.5 7h15M9.5 7V4h5v3M6.5 7l1 13h9l1-13",
  upload: "M12 15V4M7.5 8.5 12 4l4.5 4.5M5 20h14",
  user: `${circle(12, 8, 4)}M4.5 20.5a7.5 6 0 0 1 15 0`,
};

export function icon(name) {
  return svg("svg.icon", { viewBox: "0 0 24 24", "aria-hidden": "true" }, svg("path", { d: PATHS[name] }));
}
