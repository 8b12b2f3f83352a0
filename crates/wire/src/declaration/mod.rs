//! How a message is declared, and the readers and writers of JSON fields that follow from a declaration.

pub(crate) mod cloned_once;
pub(crate) mod codecs;
pub(crate) mod declare;
pub(crate) mod field_types;
pub(crate) mod fields;
pub(crate) mod json_object;
pub(crate) mod literal;
pub(crate) mod parts;
pub(crate) mod scan;
pub mod schema;
pub(crate) mod tasks;
