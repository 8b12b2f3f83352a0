//! A replacement for the published `protobuf-build` crate, with the four functions that the build script of
//! `raft-proto` uses.
//!
//! The published crate runs a bundled `protoc`, which it lacks for Macs with Apple Silicon. This one parses the
//! `.proto` files in pure Rust, so that `raft` builds wherever Rust does. The project's manifest selects it with
//! `[patch.crates-io]`.
//!
//! Everything here runs in a build script, so any error panics with its cause and fails the build.

use std::path::{Path, PathBuf};
use std::{env, fs};

use protobuf_codegen_pure::{Codegen, Customize};

/// The configuration of the code generator.
#[derive(Default)]
pub struct Builder {
    files: Vec<PathBuf>,
    includes: Vec<PathBuf>,
}

impl Builder {
    /// Creates a builder without any files.
    pub fn new() -> Builder {
        Builder::default()
    }

    /// Generates a module for each file in this directory.
    pub fn search_dir_for_protos(&mut self, directory: &str) -> &mut Builder {
        let entries = fs::read_dir(directory).unwrap_or_else(|error| panic!("cannot read {directory}: {error}"));
        self.files = entries.map(|entry| entry.expect("the directory can be read").path()).collect();
        self
    }

    /// Sets the directories in which imported files are searched.
    pub fn includes<T: ToString>(&mut self, directories: &[T]) -> &mut Builder {
        self.includes = directories
            .iter()
            .map(|directory| directory.to_string().into())
            .filter(|path: &PathBuf| path.is_dir())
            .collect();
        self
    }

    /// Does nothing, because the files that come with the generator are always available.
    pub fn include_google_protos(&mut self) -> &mut Builder {
        self
    }

    /// Writes `protos/mod.rs` and the modules beside it into the output directory of the build.
    pub fn generate(&self) {
        let out = Path::new(&env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR")).join("protos");
        fs::create_dir_all(&out).unwrap_or_else(|error| panic!("cannot make {}: {error}", out.display()));
        Codegen::new()
            .out_dir(&out)
            .inputs(&self.files)
            .includes(&self.includes)
            .customize(Customize { carllerche_bytes_for_bytes: Some(true), ..Customize::default() })
            .run()
            .unwrap_or_else(|error| panic!("cannot generate code from {:?}: {error}", self.files));
        let mut modules = String::new();
        for file in &self.files {
            let name = file.file_stem().expect("a file has a name").to_str().expect("its name is text");
            refuse_unknown_values(&out.join(name).with_extension("rs"));
            modules.push_str(&format!("pub mod {name};\n"));
        }
        fs::write(out.join("mod.rs"), modules).expect("the output directory can be written");
    }
}

/// Patches the generated code to reject unknown enum values, as the published crate does. The generator would
/// substitute the enum's first value, which would turn the message into one of another kind.
fn refuse_unknown_values(file: &Path) {
    const LENIENT: &str = "::protobuf::rt::read_proto3_enum_with_unknown_fields_into(";
    let text = fs::read_to_string(file).expect("the generator has written it");
    let mut parts = text.split(LENIENT);
    let mut strict = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (arguments, rest) = part.split_once(")?").expect("the call ends");
        let [wire_type, input, field, ..] = arguments.split(", ").collect::<Vec<_>>()[..] else {
            panic!("unexpected arguments: {arguments}")
        };
        let field = field.strip_prefix("&mut ").expect("a field to write to");
        strict.push_str(&format!(
            "if {wire_type} == ::protobuf::wire_format::WireTypeVarint {{ {field} = {input}.read_enum()?; }} else {{ \
             return ::std::result::Result::Err(::protobuf::rt::unexpected_wire_type(wire_type)); }}"
        ));
        strict.push_str(rest);
    }
    fs::write(file, strict).expect("the output directory can be written");
}
