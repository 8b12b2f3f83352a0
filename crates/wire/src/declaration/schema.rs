//! Generates the JSON schemas for `/openapi.json` from constant descriptions of each message's fields.
//!
//! Each [`FieldValue`](super::declare::FieldValue) and each [`Codec`](super::declare::Codec) has a [`Schema`], and each
//! declared message a list of [`FieldSchema`]s. Schemas only describe what the codecs do; they are not used for
//! validation.

mod tasks;

use serde_json::{Map, Value, json};
pub use tasks::{TaskSchema, http_tasks, task_names};
pub use tasks::{http_task, is_text_field};

/// The values that a field can have.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Schema {
    /// Unspecified. Used for messages that only nodes exchange.
    Unknown,
    /// Any JSON value, `null` included.
    Any,
    Flag,
    /// A flag that must be set.
    True,
    /// An integer within these inclusive bounds.
    Integer(u64, u64),
    /// A non-negative number.
    Number,
    /// A string, with a regular expression that it matches (empty for any) and an example.
    Text(&'static str, &'static str),
    /// A string enum: each allowed value with its description.
    Words(&'static [(&'static str, &'static str)]),
    /// A constant string.
    Word(&'static str),
    List(&'static Schema),
    Object(&'static [FieldSchema]),
    Either(&'static [Schema]),
    /// The field may be absent.
    Optional(&'static Schema),
    /// An optional field with a numeric default. For a flag, 0 means `false`.
    WithDefault(&'static Schema, u64),
    /// These fields are flattened into the enclosing object.
    Flat(&'static [FieldSchema]),
    /// Alternative sets of fields, one of which is flattened into the enclosing object. The `key` of each item is not a
    /// JSON key, but the alternative's title in the schema.
    Variants(&'static [FieldSchema]),
}

impl Schema {
    pub(crate) const TEXT: Schema = Schema::Text("", "text");
    pub(crate) const INTEGER: Schema = Schema::Integer(0, u64::MAX);
    /// A flag that is `false` if it is absent.
    pub(crate) const OPTIONAL_FLAG: Schema = Schema::WithDefault(&Schema::Flag, 0);

    /// The JSON Schema of the value, ignoring whether it is optional.
    pub(crate) fn json(self) -> Value {
        match self {
            Schema::Unknown | Schema::Any => json!({}),
            Schema::True => json!({"type": "boolean", "enum": [true]}),
            Schema::Flag => json!({"type": "boolean"}),
            Schema::Integer(min, max) => json!({"type": "integer", "minimum": min, "maximum": max}),
            Schema::Number => json!({"type": "number", "minimum": 0}),
            Schema::Text("", _) => json!({"type": "string"}),
            Schema::Text(pattern, _) => json!({"type": "string", "pattern": pattern}),
            Schema::Word(word) => json!({"type": "string", "enum": [word]}),
            Schema::Words(words) => {
                let (words, meanings): (Vec<&str>, Vec<String>) =
                    words.iter().map(|(word, doc)| (*word, doc_to_description(word, doc))).unzip();
                json!({"type": "string", "enum": words, "x-enum-descriptions": meanings})
            }
            Schema::List(item) => json!({"type": "array", "items": item.json()}),
            Schema::Either(schemas) => any_of(schemas.iter().map(|schema| schema.json()).collect()),
            Schema::Object(fields) => any_of(ObjectForm::all(fields).iter().map(ObjectForm::json).collect()),
            Schema::Flat(_) | Schema::Variants(_) => {
                any_of(ObjectForm::all(&[field("", self, "")]).iter().map(ObjectForm::json).collect())
            }
            Schema::Optional(schema) => schema.json(),
            Schema::WithDefault(schema, default) => {
                let mut json = schema.json();
                match schema {
                    Schema::Flag => json["default"] = (default != 0).into(),
                    Schema::Integer(..) | Schema::Number => json["default"] = default.into(),
                    _ => {}
                }
                json
            }
        }
    }

    /// An example of a valid value.
    pub(crate) fn example(self) -> Value {
        match self {
            Schema::True => true.into(),
            Schema::Flag => false.into(),
            Schema::Integer(min, _) => min.into(),
            Schema::Number => 0.into(),
            Schema::Text(_, text) | Schema::Word(text) | Schema::Words(&[(text, _), ..]) => text.into(),
            Schema::List(item) => vec![item.example()].into(),
            Schema::Object(fields) => ObjectForm::all(fields).first().map(ObjectForm::example).into(),
            Schema::Optional(schema) | Schema::WithDefault(schema, _) | Schema::Either([schema, ..]) => {
                schema.example()
            }
            _ => Value::Null,
        }
    }
}

/// The JSON schema of values that fit at least one of `schemas`.
pub fn any_of(mut schemas: Vec<Value>) -> Value {
    if schemas.len() == 1 { schemas.remove(0) } else { json!({"anyOf": schemas}) }
}

/// A field of a JSON object.
#[derive(Clone, Copy, Debug)]
pub struct FieldSchema {
    pub key: &'static str,
    pub(crate) schema: Schema,
    pub required: bool,
    /// The field's doc comment, on one line.
    pub(crate) doc: &'static str,
}

/// Describes a field. Whether it is required follows from its schema.
pub(crate) const fn field(key: &'static str, schema: Schema, doc: &'static str) -> FieldSchema {
    let required = !matches!(schema, Schema::Unknown | Schema::Optional(_) | Schema::WithDefault(..));
    FieldSchema { key, schema, required, doc }
}

impl FieldSchema {
    /// The JSON schema of the field's value, with its description.
    pub fn json(&self) -> Value {
        with_text(self.schema.json(), "description", &doc_to_description(self.key, self.doc))
    }
}

fn with_text(mut schema: Value, keyword: &str, text: &str) -> Value {
    if !text.is_empty() {
        schema[keyword] = text.into();
    }
    schema
}

/// Converts the doc comment of `key` to a description for protocol users, dropping the leading key and Rust notation.
fn doc_to_description(key: &str, doc: &str) -> String {
    let own = format!("`{key}`");
    let is_useful = |sentence: &&str| !sentence.contains("[`") && sentence.trim_end_matches(['.', ' ']) != own;
    let text = doc.trim().split_inclusive(". ").filter(is_useful).collect::<String>().replace("`None`", "Absent");
    let mut text = text.strip_prefix(&(own + ": ")).unwrap_or(&text).trim_end().to_owned();
    if let Some(first) = text.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    text
}

/// One concrete form of an object: its fields for one particular choice of variants.
#[derive(Clone, Debug, Default)]
pub struct ObjectForm {
    /// The title of the variant. Empty if there is only one.
    pub title: &'static str,
    pub(crate) doc: &'static str,
    pub fields: Vec<FieldSchema>,
}

impl ObjectForm {
    /// All forms of an object with these fields. A field replaces an earlier one with the same key.
    pub(crate) fn all(fields: &[FieldSchema]) -> Vec<ObjectForm> {
        ObjectForm::default().with_all(fields, true)
    }

    fn with_all(self, fields: &[FieldSchema], required: bool) -> Vec<ObjectForm> {
        let mut forms = vec![self];
        for field in fields {
            let field = FieldSchema { required: required && field.required, ..*field };
            forms = forms.into_iter().flat_map(|form| form.with(field)).collect();
        }
        forms
    }

    fn with(mut self, field: FieldSchema) -> Vec<ObjectForm> {
        match field.schema {
            Schema::Flat(fields) | Schema::Optional(&Schema::Flat(fields)) => self.with_all(fields, field.required),
            Schema::Variants(variants) => {
                let chosen = |variant: &FieldSchema| {
                    // Only a variant with several fields gives its doc comment to the whole object. Otherwise the
                    // comment describes the variant's single field.
                    let doc = if matches!(variant.schema, Schema::Flat(_)) { variant.doc } else { "" };
                    ObjectForm { title: variant.key, doc, ..self.clone() }.with(*variant)
                };
                variants.iter().flat_map(chosen).collect()
            }
            _ => {
                self.fields.retain(|earlier| earlier.key != field.key);
                self.fields.push(field);
                vec![self]
            }
        }
    }

    pub fn get(&self, key: &str) -> Option<&FieldSchema> {
        self.fields.iter().find(|field| field.key == key)
    }

    /// The JSON schema of an object that a node writes.
    pub fn json(&self) -> Value {
        let properties: Map<_, _> = self.fields.iter().map(|field| (field.key.to_owned(), field.json())).collect();
        let required: Vec<_> = self.fields.iter().filter(|field| field.required).map(|field| field.key).collect();
        let schema = json!({"type": "object", "properties": properties, "required": required});
        with_text(with_text(schema, "title", self.title), "description", &doc_to_description(self.title, self.doc))
    }

    /// The JSON schema of an object that a node reads, in which optional fields may also be `null`.
    pub fn request_json(&self) -> Value {
        let mut schema = self.json();
        for field in self.fields.iter().filter(|field| !field.required) {
            let property = &mut schema["properties"][field.key];
            if let Some(kind) = property.get_mut("type") {
                *kind = json!([kind, "null"]);
            }
            if let Some(Value::Array(words)) = property.get_mut("enum") {
                words.push(Value::Null);
            }
        }
        schema
    }

    /// An example object with only the required fields.
    pub fn example(&self) -> Value {
        self.fields.iter().filter(|field| field.required).map(|field| (field.key, field.schema.example())).collect()
    }
}
