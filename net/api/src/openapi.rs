//! Generates docs/reference/openapi.json from the route table. The console's types derive from it.

use schemars::{JsonSchema, Schema, SchemaGenerator, generate::SchemaSettings};
use serde_json::{Map, Value, json};

use crate::routes::{Audit, Port, ROUTES, describe};

/// The name by which operators know a drive.
#[derive(JsonSchema)]
#[expect(dead_code, reason = "it stands for the type of that name in stria-placement")]
pub(crate) struct DriveName {
    /// Its host.
    host: String,
    /// The path of its data directory.
    drive: String,
}

/// The failure domains of a drive. Each may be empty.
#[derive(JsonSchema)]
#[expect(dead_code, reason = "it stands for the type of that name in stria-placement")]
pub(crate) struct Location {
    region: String,
    rack: String,
    host: String,
}

/// Returns the media type and schema of a body, or `None` if there is none.
fn content(schema: &Schema) -> Option<Value> {
    let schema = schema.as_value();
    match (schema["type"].as_str(), schema["$ref"].as_str()) {
        (Some("null"), _) => None,
        (Some("string"), _) => Some(json!({ "text/plain": { "schema": schema } })),
        (_, Some("#/components/schemas/Opaque")) => Some(json!({ "*/*": {} })),
        _ => Some(json!({ "application/json": { "schema": schema } })),
    }
}

fn parameters(path: &str, query: &[&str]) -> Vec<Value> {
    let text = json!({ "type": "string" });
    let in_path = path.split('/').filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'));
    let in_path = in_path.map(|name| json!({ "name": name, "in": "path", "required": true, "schema": text }));
    in_path.chain(query.iter().map(|name| json!({ "name": name, "in": "query", "schema": text }))).collect()
}

fn paths(generator: &mut SchemaGenerator) -> Map<String, Value> {
    let mut paths = Map::new();
    for (route, (summary, [request, response])) in ROUTES.iter().zip(describe(generator)) {
        let (port, url) = match route.port {
            Port::Admin => ("Admin port", "http://127.0.0.1:8080"),
            Port::S3 => ("S3 port", "http://127.0.0.1:9000"),
        };
        for (alias, path) in route.paths.iter().map(|path| path.replace("+}", "}")).enumerate() {
            let suffix = if alias == 0 { String::new() } else { (alias + 1).to_string() };
            let mut operation = json!({
                "operationId": format!("{:?}{suffix}", route.endpoint),
                "summary": summary.trim(),
                "tags": [port],
                "parameters": parameters(&path, route.query),
                "responses": { "2XX": { "description": "Success", "content": content(&response) } },
                "x-access": format!("{:?}", route.access),
                "x-audited": route.audit == Audit::Always,
            });
            if let Some(content) = content(&request) {
                operation["requestBody"] = json!({ "required": true, "content": content });
            }
            let item = paths.entry(path).or_insert_with(|| json!({ "servers": [{ "url": url }] }));
            item[route.method.to_lowercase()] = operation;
        }
    }
    paths
}

/// Formats a map with one member on each line, which keeps the file short and its diffs readable.
fn lines(members: &Map<String, Value>) -> String {
    Vec::from_iter(members.iter().map(|(name, value)| format!("{}: {value}", json!(name)))).join(",\n")
}

/// Run with `UPDATE_EXPECT=1` after changing a route or a message.
#[test]
fn the_openapi_document_is_current() {
    let settings = SchemaSettings::draft2020_12().for_serialize();
    let mut generator =
        settings.with(|it| it.definitions_path = "/components/schemas".into()).into_generator();
    let paths = paths(&mut generator);
    let mut schemas = generator.take_definitions(true);
    schemas.remove("Opaque");
    let info = json!({ "title": "The management API of Stria", "version": env!("CARGO_PKG_VERSION") });
    let document = format!(
        "{{\"openapi\": \"3.1.0\", \"info\": {info},\n\"paths\": {{\n{}\n}},\n\"components\": {{\"schemas\": {{\n{}\n}}}}}}\n",
        lines(&paths),
        lines(&schemas)
    );
    serde_json::from_str::<Value>(&document).expect("it is JSON");
    expect_test::expect_file!["../../../docs/reference/openapi.json"].assert_eq(&document);
}
