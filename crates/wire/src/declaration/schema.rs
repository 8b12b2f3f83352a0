//! What the declarations say about their fields, as constant data, and the JSON schemas that follow from it.
//!
//! Each [`Value`](super::declare::Value) and each [`Codec`](super::declare::Codec) has a [`Schema`], and each declared
//! message a list of [`Field`]s. Nothing here checks a message: schemas only describe what the codecs do.

mod tasks;

use serde_json::{Map, Value, json};
pub use tasks::{TaskSchema, http_tasks, task_names};
pub use tasks::{http_task, is_text_field};

/// The values that a field can have.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Schema {
    /// Not described. Enough for messages that only nodes exchange.
    Unknown,
    /// Any JSON value, `null` included.
    Any,
    Flag,
    /// A flag that must be set.
    True,
    /// A whole number from the first to the second.
    Whole(u64, u64),
    /// A number from 0.
    Number,
    /// A string: a regular expression that it matches, or an empty one, and an example.
    Text(&'static str, &'static str),
    /// One of these words, each with its meaning.
    Words(&'static [(&'static str, &'static str)]),
    /// Exactly this word.
    Word(&'static str),
    List(&'static Schema),
    Object(&'static [Field]),
    Either(&'static [Schema]),
    /// The field may be absent.
    Optional(&'static Schema),
    /// If the field is absent, it is this number. For a flag, 0 is `false`.
    Preset(&'static Schema, u64),
    /// These fields stand in place of the field.
    Flat(&'static [Field]),
    /// The fields of one of these variants stand in place of the field. The key of a variant is its title.
    Variants(&'static [Field]),
}

impl Schema {
    pub(crate) const TEXT: Schema = Schema::Text("", "text");
    pub(crate) const WHOLE: Schema = Schema::Whole(0, u64::MAX);
    /// A flag that is `false` if it is absent.
    pub(crate) const MARK: Schema = Schema::Preset(&Schema::Flag, 0);

    /// The JSON schema of a value that is present.
    pub(crate) fn json(self) -> Value {
        match self {
            Schema::Unknown | Schema::Any => json!({}),
            Schema::True => json!({"type": "boolean", "enum": [true]}),
            Schema::Flag => json!({"type": "boolean"}),
            Schema::Whole(least, most) => json!({"type": "integer", "minimum": least, "maximum": most}),
            Schema::Number => json!({"type": "number", "minimum": 0}),
            Schema::Text("", _) => json!({"type": "string"}),
            Schema::Text(pattern, _) => json!({"type": "string", "pattern": pattern}),
            Schema::Word(word) => json!({"type": "string", "enum": [word]}),
            Schema::Words(words) => {
                let (words, meanings): (Vec<&str>, Vec<String>) =
                    words.iter().map(|(word, doc)| (*word, prose(word, doc))).unzip();
                json!({"type": "string", "enum": words, "x-enum-descriptions": meanings})
            }
            Schema::List(item) => json!({"type": "array", "items": item.json()}),
            Schema::Either(schemas) => any_of(schemas.iter().map(|schema| schema.json()).collect()),
            Schema::Object(fields) => any_of(Form::all(fields).iter().map(Form::json).collect()),
            Schema::Flat(_) | Schema::Variants(_) => {
                any_of(Form::all(&[field("", self, "")]).iter().map(Form::json).collect())
            }
            Schema::Optional(schema) => schema.json(),
            Schema::Preset(schema, default) => {
                let mut json = schema.json();
                match schema {
                    Schema::Flag => json["default"] = (default != 0).into(),
                    Schema::Whole(..) | Schema::Number => json["default"] = default.into(),
                    _ => {}
                }
                json
            }
        }
    }

    /// A valid value.
    pub(crate) fn example(self) -> Value {
        match self {
            Schema::True => true.into(),
            Schema::Flag => false.into(),
            Schema::Whole(least, _) => least.into(),
            Schema::Number => 0.into(),
            Schema::Text(_, text) | Schema::Word(text) | Schema::Words(&[(text, _), ..]) => text.into(),
            Schema::List(item) => vec![item.example()].into(),
            Schema::Object(fields) => Form::all(fields).first().map(Form::example).into(),
            Schema::Optional(schema) | Schema::Preset(schema, _) | Schema::Either([schema, ..]) => schema.example(),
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
pub struct Field {
    pub key: &'static str,
    pub(crate) schema: Schema,
    pub required: bool,
    /// Its doc comment, on one line.
    pub(crate) doc: &'static str,
}

/// Makes a field. Its schema says whether it is required.
pub(crate) const fn field(key: &'static str, schema: Schema, doc: &'static str) -> Field {
    let required = !matches!(schema, Schema::Unknown | Schema::Optional(_) | Schema::Preset(..));
    Field { key, schema, required, doc }
}

impl Field {
    /// The JSON schema of its value, with its description.
    pub fn json(&self) -> Value {
        with_text(self.schema.json(), "description", &prose(self.key, self.doc))
    }
}

fn with_text(mut schema: Value, keyword: &str, text: &str) -> Value {
    if !text.is_empty() {
        schema[keyword] = text.into();
    }
    schema
}

/// The doc comment of `key` for readers of JSON: without the key in front, and without the notation of Rust.
fn prose(key: &str, doc: &str) -> String {
    let own = format!("`{key}`");
    let is_useful = |sentence: &&str| !sentence.contains("[`") && sentence.trim_end_matches(['.', ' ']) != own;
    let text = doc.trim().split_inclusive(". ").filter(is_useful).collect::<String>().replace("`None`", "Absent");
    let mut text = text.strip_prefix(&(own + ": ")).unwrap_or(&text).trim_end().to_owned();
    if let Some(first) = text.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    text
}

/// One form of an object: its fields after a variant has been chosen wherever there are several.
#[derive(Clone, Debug, Default)]
pub struct Form {
    /// The title of the variant. Empty if there is only one.
    pub title: &'static str,
    pub(crate) doc: &'static str,
    pub fields: Vec<Field>,
}

impl Form {
    /// All forms of an object with these fields. A field replaces an earlier one with the same key.
    pub(crate) fn all(fields: &[Field]) -> Vec<Form> {
        Form::default().with_all(fields, true)
    }

    fn with_all(self, fields: &[Field], required: bool) -> Vec<Form> {
        let mut forms = vec![self];
        for field in fields {
            let field = Field { required: required && field.required, ..*field };
            forms = forms.into_iter().flat_map(|form| form.with(field)).collect();
        }
        forms
    }

    fn with(mut self, field: Field) -> Vec<Form> {
        match field.schema {
            Schema::Flat(fields) | Schema::Optional(&Schema::Flat(fields)) => self.with_all(fields, field.required),
            Schema::Variants(variants) => {
                let chosen = |variant: &Field| {
                    // The comment of a variant that is a single field describes that field.
                    let doc = if matches!(variant.schema, Schema::Flat(_)) { variant.doc } else { "" };
                    Form { title: variant.key, doc, ..self.clone() }.with(*variant)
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

    pub fn get(&self, key: &str) -> Option<&Field> {
        self.fields.iter().find(|field| field.key == key)
    }

    /// The JSON schema of an object that a node writes.
    pub fn json(&self) -> Value {
        let properties: Map<_, _> = self.fields.iter().map(|field| (field.key.to_owned(), field.json())).collect();
        let required: Vec<_> = self.fields.iter().filter(|field| field.required).map(|field| field.key).collect();
        let schema = json!({"type": "object", "properties": properties, "required": required});
        with_text(with_text(schema, "title", self.title), "description", &prose(self.title, self.doc))
    }

    /// The JSON schema of an object that a node reads. There `null` counts as absent.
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

    /// A valid object with the required fields.
    pub fn example(&self) -> Value {
        self.fields.iter().filter(|field| field.required).map(|field| (field.key, field.schema.example())).collect()
    }
}
