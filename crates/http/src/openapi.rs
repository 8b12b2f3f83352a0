//! Generates the OpenAPI 3.1 document from the route table, the task declarations and `openapi/notes.toml`. A new route
//! needs an entry in that file; a new task does not. `.ci/openapi` checks the document against a running node.

use std::collections::{BTreeMap, BTreeSet};

use mutirao_wire::schema::{ObjectForm, TaskSchema, any_of, http_tasks};
use mutirao_wire::{JobTask, Permission};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::response::{BYTES, JSON};
use super::routes::{HttpRoute, ROUTES};

/// The route that is expanded into one path per task.
const TASK_PATH: &str = "/tasks/{task}";

#[derive(Deserialize)]
struct OpenApiNotes {
    about: String,
    tags: Value,
    errors: BTreeMap<String, String>,
    parameters: Value,
    tasks: BTreeMap<String, OperationNote>,
    routes: BTreeMap<String, OperationNote>,
    shapes: Map<String, Value>,
}

/// The hand-written documentation of a route or task.
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct OperationNote {
    tag: Option<String>,
    about: String,
    summary: Option<String>,
    /// The summary for the task's POST operation, if it differs.
    change: Option<String>,
    /// The task that the route sends. `without` lists the task's fields that the route sets itself, which are left out
    /// of its documentation.
    task: Option<String>,
    without: Vec<String>,
    /// The query parameters, as keys of the `parameters` table.
    query: Vec<String>,
    /// The JSON schema of the body.
    body: Option<Value>,
    /// An example body for the task's first request form.
    example: Option<Value>,
    /// The JSON body of the 200 response, in the shorthand that [`shape`] expands. `media` lists the response's other
    /// media types.
    answer: Option<Value>,
    media: Vec<String>,
    /// The protocol to which the connection is upgraded. If set, the success status is 101 rather than 200.
    upgrade: Option<String>,
    redirects: bool,
    /// Error statuses in addition to those common to all routes.
    errors: Vec<u16>,
    /// Additional responses, as raw OpenAPI objects.
    responses: Map<String, Value>,
}

/// Builds the OpenAPI document. `protected` says whether the node requires tokens.
pub(super) fn document(protected: bool) -> Value {
    let notes: OpenApiNotes = toml::from_str(include_str!("openapi/notes.toml")).expect("a test reads the notes");
    let mut builder = OpenApiBuilder { notes: &notes, protected, paths: json!({}), components: json!({}) };
    for route in ROUTES {
        if route.path == TASK_PATH {
            for task in http_tasks().iter() {
                builder.task(route, task, &OperationNote::default());
            }
        } else if let Some(note) = notes.routes.get(&format!("{} {}", route.method, route.path)) {
            match http_tasks().iter().find(|task| Some(task.name) == note.task.as_deref()) {
                Some(task) => builder.task(route, task, note),
                None => _ = builder.operation(route, route.path, note, route.permission.into_iter().collect(), vec![]),
            }
        }
    }
    let OpenApiBuilder { paths, mut components, .. } = builder;
    for (name, short) in &notes.shapes {
        components["schemas"][name] = shape(short);
    }
    for (status, meaning) in &notes.errors {
        components["responses"][status] = response(meaning, &reference("schemas", "Error"));
    }
    if protected {
        components["securitySchemes"]["token"] = json!({"type": "http", "scheme": "bearer", "bearerFormat": "JWT"});
    }
    let info = json!({"title": "mutirão", "version": env!("CARGO_PKG_VERSION"), "description": notes.about});
    json!({"openapi": "3.1.0", "info": info, "tags": notes.tags, "paths": paths, "components": components})
}

struct OpenApiBuilder<'a> {
    notes: &'a OpenApiNotes,
    protected: bool,
    paths: Value,
    components: Value,
}

impl OpenApiBuilder<'_> {
    /// Adds the operation for a route that sends `task`, unless the route's HTTP method allows none of the task's
    /// requests.
    fn task(&mut self, route: &HttpRoute, task: &TaskSchema, route_note: &OperationNote) {
        let is_get = route.method == "GET";
        let is_general = route.path == TASK_PATH;
        let shows_usage = is_get && is_general;
        let mut requests = task.requests.clone();
        requests.retain(|(_, needs)| !is_get || matches!(needs, Permission::Public | Permission::Read));
        requests.retain(|(form, _)| shows_usage || !form.fields.is_empty() || JobTask::parse(task.name).is_none());
        // SUBMIT has a request schema with options and one without. Drop the latter: the former covers it, and a
        // request with invalid options would still match it.
        requests.retain(|(form, _)| task.name != "SUBMIT" || form.fields.is_empty() || form.get("BATCH").is_some());
        if requests.is_empty() {
            return;
        }
        // Put the request variants that need admin rights last, because users are most likely to try the others.
        requests.sort_by_key(|(_, needs)| *needs == Permission::Admin);
        for (form, _) in &mut requests {
            // Leave out `OUTPUT` and `BASE64`, because job output can only be streamed over the line protocol. Also
            // leave out the fields that the route sets itself.
            form.fields
                .retain(|it| !matches!(it.key, "OUTPUT" | "BASE64") && !route_note.without.contains(&it.key.into()));
        }

        let mut note = self.notes.tasks.get(task.name).cloned().unwrap_or_default();
        let fallback = if note.change.is_some() { "Show how to use" } else { "Send" };
        let summary = note.change.take().filter(|_| !is_get).or(note.summary);
        note.summary = is_general.then(|| summary.unwrap_or_else(|| format!("{fallback} {}", task.name)));
        note.query.clone_from(&route_note.query);
        if super::tasks::RELAYED.contains(&task.name) {
            note.query.push("at".to_owned());
            note.errors.push(502);
        }
        note.redirects &= !is_get;
        note.errors.extend([404, 409, 504]);
        if note.media.is_empty() {
            let answers = task.answers.iter().filter(|form| shows_usage || form.title != "UsageAnswer");
            let answer = any_of(answers.map(|form| self.answer(form)).collect());
            note.responses.insert("200".into(), response("The same JSON answer as over TCP.", &answer));
            if !is_get && matches!(task.name, "SUBMIT" | "QUERY") {
                let accepted = response("The job is accepted and has not finished yet.", &answer);
                note.responses.insert("202".into(), with_location(accepted));
            }
        }
        let mut parameters = Vec::new();
        if route.method == "POST" {
            note.body = Some(self.body(task.name, &requests, note.example.take()));
        } else {
            // Leave out the task's `WAIT` flag, because the query parameter `wait` is a duration instead.
            let mut seen = BTreeSet::from(["WAIT"]);
            for field in requests.iter().flat_map(|(form, _)| &form.fields).filter(|field| seen.insert(field.key)) {
                let mut schema = field.json();
                self.describe(field.key, &mut schema);
                let mut parameter = parameter(&field.key.to_ascii_lowercase(), "query", schema);
                parameter["required"] = (field.required && requests.len() == 1).into();
                parameters.push(parameter);
            }
        }
        let path = route.path.replace("{task}", &task.name.to_ascii_lowercase());
        let operation = self.operation(route, &path, &note, requests.iter().map(|it| it.1).collect(), parameters);
        if is_general {
            operation["x-task"] = task.name.into();
        }
    }

    /// Adds an answer's schema to the components, and returns a reference to it.
    fn answer(&mut self, form: &ObjectForm) -> Value {
        self.components["schemas"][form.title] = form.json();
        reference("schemas", form.title)
    }

    /// If a field has no description, uses that of the parameter with the same name.
    fn describe(&self, key: &str, schema: &mut Value) {
        let known = self.notes.parameters[key.to_ascii_lowercase()].get("description");
        if let (None, Some(description)) = (schema.get("description"), known) {
            schema["description"] = description.clone();
        }
    }

    /// The schema of a request body that matches any of `requests`.
    fn body(&self, task: &str, requests: &[(ObjectForm, Permission)], mut example: Option<Value>) -> Value {
        let schemas = requests.iter().map(|(form, needs)| {
            let mut schema = form.request_json();
            for field in &form.fields {
                self.describe(field.key, &mut schema["properties"][field.key]);
            }
            schema["examples"] = json!([example.take().unwrap_or_else(|| form.example())]);
            let is_bare = !form.fields.iter().any(|field| field.required);
            if requests.len() > 1 {
                let title = if is_bare {
                    "Show"
                } else if form.title.is_empty() {
                    task
                } else {
                    form.title
                };
                schema["title"] = title.into();
                schema["x-permission"] = needs.as_str().into();
            }
            if is_bare && matches!(task, "CALL" | "REDIRECT") {
                // Any other field would turn the request into a different message.
                schema["additionalProperties"] = false.into();
            } else if is_bare && requests.len() > 1 {
                // Forbid the fields that the task's other request variants require. Otherwise an invalid request of
                // such a variant would match this schema.
                let others = requests.iter().flat_map(|(form, _)| &form.fields).filter(|it| it.required);
                let keys: BTreeSet<_> = others.map(|it| it.key).filter(|key| form.get(key).is_none()).collect();
                // A `null` field normally counts as absent, but `null` is a valid `VALUE`, so that key must be missing
                // altogether.
                let absent = if keys.contains("VALUE") { json!(false) } else { json!({"type": "null"}) };
                schema["patternProperties"][format!("^({})$", Vec::from_iter(keys).join("|"))] = absent;
            }
            schema
        });
        any_of(schemas.collect())
    }

    /// Adds an operation. `needs` holds the permissions of its request forms, and `parameters` any parameters not
    /// listed in the note.
    fn operation(
        &mut self,
        route: &HttpRoute,
        path: &str,
        note: &OperationNote,
        needs: BTreeSet<Permission>,
        mut parameters: Vec<Value>,
    ) -> &mut Value {
        let in_path = path.split('/').filter_map(|part| Some((part.strip_prefix('{')?.strip_suffix('}')?, "path")));
        let named = in_path.chain(note.query.iter().map(|name| (name.as_str(), "query")));
        parameters.extend(named.map(|(name, location)| parameter(name, location, self.notes.parameters[name].clone())));
        let method = route.method.to_ascii_lowercase();
        let words: Vec<_> = path.split(['/', '{', '}', '.']).filter(|word| !word.is_empty()).collect();
        let needs: Vec<_> = needs.into_iter().map(Permission::as_str).collect();
        let access = match needs[..] {
            [] => "Needs a token of any role.".to_owned(),
            ["public"] => "Needs no token.".to_owned(),
            _ => format!("Permission on a protected node: `{}`.", needs.join("` or `")),
        };
        let mut operation = json!({
            "operationId": format!("{method}_{}", if words.is_empty() { "home".to_owned() } else { words.join("_") }),
            "tags": [note.tag.as_deref().unwrap_or("Other")],
            "summary": note.summary.as_deref().unwrap_or(route.summary),
            "description": format!("{}\n\n{access}", note.about).trim_start(),
            "parameters": parameters,
            "responses": self.responses(note),
        });
        if let Some(schema) = &note.body {
            // A missing body is treated as an empty object.
            let forms = schema["anyOf"].as_array().map_or(std::slice::from_ref(schema), Vec::as_slice);
            let required = forms.iter().all(|form| form["required"].get(0).is_some());
            let media = if schema["format"] == "binary" { BYTES } else { JSON };
            let content = json!({media: {"schema": schema, "example": forms[0]["examples"][0]}});
            operation["requestBody"] = json!({"required": required, "content": content});
        }
        if self.protected && needs != ["public"] {
            operation["security"] = json!([{"token": []}]);
        }
        self.paths[path][&method] = operation;
        &mut self.paths[path][&method]
    }

    fn responses(&self, note: &OperationNote) -> Map<String, Value> {
        let common = [400, 403, 503].into_iter().chain(self.protected.then_some(401));
        let errors = common.chain(note.body.is_some().then_some(413)).chain(note.errors.iter().copied());
        let mut all: Map<_, _> = errors.map(|status| (status.to_string(), reference("responses", status))).collect();
        let texts = note.media.iter().map(|media| (media.as_str(), json!({})));
        let content: Value = texts.chain(note.answer.iter().map(|it| (JSON, json!({"schema": shape(it)})))).collect();
        match &note.upgrade {
            Some(protocol) => all.insert("101".into(), json!({"description": format!("`{protocol}` follows.")})),
            None => all.insert("200".into(), json!({"description": "Success.", "content": content})),
        };
        if note.redirects {
            let redirect = response("Send the request to the node in `Location`.", &json!({"type": "object"}));
            all.insert("307".into(), with_location(redirect));
        }
        all.extend(note.responses.clone());
        all
    }
}

fn reference(kind: &str, name: impl std::fmt::Display) -> Value {
    json!({"$ref": format!("#/components/{kind}/{name}")})
}

fn response(description: &str, schema: &Value) -> Value {
    json!({"description": description, "content": {JSON: {"schema": schema}}})
}

fn with_location(mut response: Value) -> Value {
    response["headers"]["Location"] = json!({"required": true, "schema": {"type": "string"}});
    response
}

fn parameter(name: &str, location: &str, mut schema: Value) -> Value {
    let mut parameter = json!({"name": name, "in": location, "required": location == "path"});
    if let Some(description) = schema.as_object_mut().and_then(|schema| schema.remove("description")) {
        parameter["description"] = description;
    }
    if location == "path" {
        parameter["example"] = schema["examples"][0].clone();
    }
    parameter["schema"] = schema;
    parameter
}

/// Expands the shorthand notation into a JSON schema. It accepts types such as `string|null` or `any`, a name from the
/// `shapes` table, `[item]`, or an object, in which `key?` is optional and `*` matches any key.
fn shape(short: &Value) -> Value {
    match short {
        Value::String(name) if name == "any" => json!({}),
        Value::String(name) if name.starts_with(char::is_uppercase) => reference("schemas", name),
        Value::String(types) if types.contains('|') => json!({"type": types.split('|').collect::<Value>()}),
        Value::Array(_) => json!({"type": "array", "items": shape(&short[0])}),
        Value::Object(all) if all.contains_key("*") => {
            json!({"type": "object", "additionalProperties": shape(&all["*"])})
        }
        Value::Object(fields) => {
            let properties: Value = fields.iter().map(|(key, it)| (key.trim_end_matches('?'), shape(it))).collect();
            let required: Vec<_> = fields.keys().filter(|key| !key.ends_with('?')).collect();
            json!({"type": "object", "properties": properties, "required": required})
        }
        _ => json!({"type": short}),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_route_and_every_task_is_described() {
        let paths = &document(false)["paths"];
        for HttpRoute { method, path, .. } in ROUTES.iter().filter(|route| route.path != TASK_PATH) {
            let responses = &paths[path][method.to_lowercase()]["responses"];
            let has_content = responses["200"]["content"].as_object().is_some_and(|it| !it.is_empty());
            assert!(has_content || responses["101"].is_object(), "describe {method} {path} in openapi/notes.toml");
        }
        for task in http_tasks() {
            assert_eq!(paths[format!("/tasks/{}", task.name.to_lowercase())]["post"]["x-task"], task.name);
        }
    }

    #[test]
    fn only_a_protected_node_asks_for_tokens() {
        assert!(!document(false).to_string().contains("\"security"));
        let paths = &document(true)["paths"];
        let asks = |path: &str| paths[path]["get"]["security"].is_array();
        assert_eq!(["/health", "/tasks/hello", "/tasks/load", "/jobs"].map(asks), [false, false, true, true]);
    }
}
