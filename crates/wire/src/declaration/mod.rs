//! Macros for declaring messages, and the JSON field readers and writers that the generated code uses.
//!
//! These macros take the place of serde's derive. People type these lines and write their own programs, so an error
//! must name the field and its expected form, and some keys must be read in either letter case. The same declaration
//! gives `/openapi.json` its schemas and descriptions, and lets tests check the manual's tables. The price is a set of
//! macros to learn and maintain.

pub(crate) mod cloned_once;
pub(crate) mod codecs;
pub(crate) mod declare;
pub(crate) mod field_types;
pub(crate) mod fields;
pub(crate) mod json_object;
pub(crate) mod parts;
pub(crate) mod scan;
pub mod schema;
pub(crate) mod tasks;
