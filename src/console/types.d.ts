// The types with which `cargo xtask console` checks the console. It generates openapi.d.ts from
// docs/reference/openapi.json.

type Paths = import("./openapi.js").paths;
type Schemas = import("./openapi.js").components["schemas"];

type Method = "GET" | "PUT" | "POST" | "DELETE";

/** The paths of the management API that take `M`. */
type PathOf<M extends Method> = {
  [P in keyof Paths]: Paths[P][Lowercase<M>] extends { responses: unknown } ? P : never;
}[keyof Paths];

/** The body of a route's successful response. */
type ResponseOf<M extends Method, P extends keyof Paths> = Paths[P][Lowercase<M>] extends {
  responses: { "2XX": { content: infer Content } };
}
  ? Content extends { "*/*": unknown }
    ? string
    : Content[keyof Content]
  : never;

/** Calls a route. `params` fill the placeholders of its path, and `json` is the request's body. */
type ManagementApi = <M extends Method, P extends PathOf<M>>(
  method: M,
  path: P,
  options?: Options & { params?: Record<string, string | number> },
) => Promise<ResponseOf<M, P>>;

/** The columns of a table: the heading, the cell of a row, and its classes. */
type Columns<Row> = ([string, (row: Row) => unknown, string?] | false)[];

/** Named arguments, all of which are optional. */
type Options = Record<string, any>;
