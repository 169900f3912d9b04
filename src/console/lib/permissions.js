// Builds policies from simple permissions. The statements equal those of `stria user add --can`, so
// that the commands and the console can edit each other's.

import { field, fieldRow } from "./form.js";

/** The inline policy in which a user or group keeps its simple permissions. */
export const SIMPLE_POLICY = "can";

const S3_ARN = "arn:aws:s3:::";
const READ = [
  "GetObject",
  "GetObjectVersion",
  "GetObjectAttributes",
  "GetObjectVersionAttributes",
  "GetObjectTagging",
  "GetObjectVersionTagging",
];
const UPLOADS = ["AbortMultipartUpload", "ListMultipartUploadParts"];
const DELETE = ["DeleteObject", "DeleteObjectVersion", "DeleteObjectTagging", "DeleteObjectVersionTagging"];

const LEVELS = {
  read: { label: "Read", objects: READ, listing: ["ListBucket"] },
  write: { label: "Write only", objects: ["PutObject", "PutObjectTagging", ...UPLOADS], listing: [] },
  all: {
    label: "Read, write and delete",
    objects: [...READ, "PutObject", "PutObjectTagging", "PutObjectVersionTagging", ...UPLOADS, ...DELETE],
    listing: ["ListBucket", "ListBucketVersions", "ListBucketMultipartUploads"],
  },
};

/** Creates the fields `level` and `place`, which `policyOf` reads. */
export function permissionFields(buckets, /** @type {Options} */ { hint, required } = {}) {
  const options = Object.entries(LEVELS).map(([name, { label }]) => [name, label]);
  const suggestions = buckets.map((bucket) => bucket.Name);
  const pattern = "[a-z0-9.*?\\-]+(/.*)?";
  return fieldRow(
    field("place", "Bucket or folder", { suggestions, placeholder: "docs/reports", pattern, hint, required }),
    field("level", "Access", { options }),
  );
}

function statementsOf({ level, place }) {
  const [bucket, ...segments] = place.replace(/\/\*$/, "").replace(/\/+$/, "").split("/");
  const folder = segments.join("/");
  const { objects, listing } = LEVELS[level];
  const allow = (actions, paths) => ({
    Effect: "Allow",
    Action: actions.map((action) => `s3:${action}`),
    Resource: paths.map((path) => S3_ARN + path),
  });
  const inFolder = folder && { Condition: { StringLike: { "s3:prefix": `${folder}/*` } } };
  return [
    allow(objects, folder ? [`${bucket}/${folder}`, `${bucket}/${folder}/*`] : [`${bucket}/*`]),
    allow(["GetBucketLocation"], [bucket]),
    ...(listing.length > 0 ? [{ ...allow(listing, [bucket]), ...inFolder }] : []),
  ];
}

/** Returns the text of a policy with this permission and the statements of `existing`. */
export function policyOf(permission, existing = {}) {
  const statements = [existing.Statement ?? [], statementsOf(permission)].flat();
  const unique = new Map(statements.map((statement) => [JSON.stringify(statement), statement]));
  return JSON.stringify({ Version: "2012-10-17", ...existing, Statement: [...unique.values()] }, null, 2);
}
