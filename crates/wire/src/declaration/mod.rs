//! Macros for declaring messages, and the JSON field readers and writers that the generated code uses.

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
