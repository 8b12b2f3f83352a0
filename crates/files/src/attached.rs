//! What the result of a job says about its outputs.
//!
//! A command that has succeeded in a directory of its own has the member `mutirao.files` in its result. That counts the
//! files which it has written, so a client need not ask. If they are tiny it also has them, and they cost no request
//! and no sync of their own.
//!
//! Some outputs are not the job's files, but *ours*, such as what was too long for the result. Each has its plain name,
//! such as `stdout`, unless the job has a file of that name. Then it is `.mutirao-stdout`.

use std::collections::BTreeMap;
use std::io::{self, Read};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mutirao_wire::batch::digest;
use mutirao_wire::files::{ATTACHED_FIELD, LEFT_BEHIND_FILE, OUTPUT_FILE, RESULT_FILE, RESULT_IN_FILE};
use mutirao_wire::{Json, MAX_JSON_BYTES};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::listing::{self, Listings};
use crate::local::Local;
use crate::project::PARENT;
use crate::{Name, Node, Object, Tree};

/// The most bytes of outputs and their listing in a result. The master keeps results in memory.
const MAX_BYTES: u64 = 1024;

/// The most bytes of `PATHS` in a result, roughly.
const MAX_PATHS_BYTES: usize = 16 << 10;

/// Among the `outputs` of a command, this says that the client merges the whole directory.
pub const WHOLE_DIRECTORY: &str = ".";

/// A list of deleted inputs that may not fit into the result is an output, named [`aside`] of this. It has one escaped
/// path on each line.
pub const DELETED_FILE: &str = "deleted";

/// The plain names of our outputs.
pub const OURS: [&str; 5] = [OUTPUT_FILE, RESULT_FILE, LEFT_BEHIND_FILE, "stdout", "stderr"];

/// The member of a result.
#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub struct Attached {
    /// The files that the job has written, without ours.
    pub count: usize,
    /// The [`Tree::digest`] of all outputs. Earlier releases leave it out.
    #[serde(default)]
    digest: String,
    /// The listing of all outputs, if they are here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    listing: Option<String>,
    /// The contents of the files, in Base64.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    contents: Vec<String>,
    /// A number for each output that changes with it. The master tells by these which successors are affected.
    #[serde(default, skip_deserializing, skip_serializing_if = "BTreeMap::is_empty")]
    paths: BTreeMap<String, u64>,
    /// See [`Attached::deleted`]. The paths are escaped as in a listing.
    #[serde(default, skip_serializing)]
    deleted: Option<Vec<String>>,
    /// Whether read-only inputs were read-only for the command too. Workers up to 0.5.0 make them writable.
    #[serde(default, skip_serializing)]
    pub modes_kept: bool,
    /// A directory whose permissions the command has set, escaped as in a listing.
    #[serde(default, skip_serializing)]
    pub directory_with_mode: Option<String>,
    /// Whether the command has written to `..`. Those files are among the outputs, in [`PARENT`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wrote_to_parent: bool,
}

impl Attached {
    /// The member of this result, if it has one.
    pub fn of(result: &Json) -> Option<Attached> {
        let member = result.as_str().contains(ATTACHED_FIELD).then(|| result.member(ATTACHED_FIELD))??;
        serde_json::from_str(member.as_str()).ok()
    }

    /// Adds the member to the result of a command, if that has room. Returns whether all outputs are in it. `root` is
    /// that of `tree`.
    pub fn add(result: &mut Json, count: usize, tree: &Tree, root: Object, local: &Local) -> io::Result<bool> {
        let room = MAX_PATHS_BYTES.min(MAX_JSON_BYTES.saturating_sub(result.as_str().len() + 4 * MAX_BYTES as usize));
        let copies = tree.without_links().unwrap_or_default();
        let paths = [usize::MAX, 2, 1].into_iter().find_map(|depth| paths_of(&copies, depth, room)).unwrap_or_default();
        let wrote_to_parent = tree.get(&Name::default().child(PARENT.as_ref())).is_some();
        let mut member = Attached { count, digest: tree.digest(), paths, wrote_to_parent, ..Attached::default() };
        if root.size.saturating_add(tree.bytes()) <= MAX_BYTES && local.listings.len() == 1 {
            member.listing = Some(String::from_utf8_lossy(&local.listings[&root]).into_owned());
            for (_, file) in tree.files().filter(|(_, file)| file.content.size > 0) {
                let mut bytes = Vec::new();
                local.open(file.content, 0)?.take(MAX_BYTES).read_to_end(&mut bytes)?;
                file.content.check(Object::of(&bytes))?;
                member.contents.push(BASE64_STANDARD.encode(bytes));
            }
        }
        let Value::Object(mut fields) = result.value() else { return Ok(false) };
        fields.insert(ATTACHED_FIELD.to_owned(), serde_json::to_value(&member)?);
        let longer = Json::of(&Value::Object(fields));
        let fits = longer.as_str().len() <= MAX_JSON_BYTES;
        if fits {
            *result = longer;
        }
        Ok(fits && member.listing.is_some())
    }

    /// Notes in a result with this member that the command has opened no file in `after`.
    pub fn note_unread(result: &mut Json) {
        Attached::extend(result, "AFTER_UNREAD", true.into());
    }

    /// Notes in a result with this member what a merge must know beside the outputs, as far as there is room.
    pub fn note_changes(result: &mut Json, deleted: &[Name], directory_with_mode: Option<&Name>) {
        Attached::extend(result, "MODES_KEPT", true.into());
        Attached::extend(result, "DELETED", deleted.iter().map(listing::escape).collect());
        if let Some(name) = directory_with_mode {
            Attached::extend(result, "DIRECTORY_WITH_MODE", listing::escape(name).into());
        }
    }

    /// The inputs that the command has deleted, without what was below them. `None` if the worker has not told.
    pub fn deleted(&self) -> Option<Vec<Name>> {
        self.deleted.as_ref()?.iter().map(|path| listing::unescape(path)).collect()
    }

    fn extend(result: &mut Json, key: &str, value: Value) {
        let mut fields = result.value();
        let Some(Value::Object(member)) = fields.get_mut(ATTACHED_FIELD) else { return };
        member.insert(key.to_owned(), value);
        let longer = Json::of(&fields);
        if longer.as_str().len() <= MAX_JSON_BYTES {
            *result = longer;
        }
    }

    /// The outputs and their bytes, if they are in the result.
    pub fn outputs(self) -> io::Result<Option<(Tree, Local)>> {
        let Some(listing) = self.listing.map(String::into_bytes) else { return Ok(None) };
        let root = Object::of(&listing);
        let decoded = self.contents.iter().filter_map(|text| BASE64_STANDARD.decode(text).ok());
        let contents = Listings::from_iter(decoded.map(|bytes| (Object::of(&bytes), bytes)));
        let listings = Listings::from([(root, listing)]);
        let tree = listing::read(root, MAX_BYTES as usize, &mut |_| Ok(listings.clone()))?;
        if tree.files().any(|(_, file)| file.content.size > 0 && !contents.contains_key(&file.content)) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the files in the result of the job are damaged"));
        }
        Ok(Some((tree, Local { contents, ..Local::default() })))
    }
}

/// A number below 2^48 for each path of at most `depth` parts. Deeper ones count for their directory, with `/` behind it.
/// `None` if that takes more than `room` bytes.
fn paths_of(tree: &Tree, depth: usize, mut room: usize) -> Option<BTreeMap<String, u64>> {
    let mut paths = BTreeMap::new();
    for (name, node) in tree.iter() {
        let content = match node {
            Node::File(file) => format!("{} {}", file.content, file.is_executable()),
            _ if tree.below(name).next().is_some() => continue,
            _ => String::new(),
        };
        let name = name.to_bytes();
        let path = String::from_iter(String::from_utf8_lossy(&name).split_inclusive('/').take(depth));
        if !paths.contains_key(&path) {
            room = room.checked_sub(Json::string(&path).as_str().len() + 17)?;
        }
        *paths.entry(path).or_default() ^= digest([&name[..], content.as_bytes()]) >> 16;
    }
    Some(paths)
}

/// Whether this result says that its job has written files.
pub fn has_written(result: &Json) -> bool {
    Attached::of(result).is_some_and(|member| member.count > 0)
}

/// The name of one of our outputs if the job has a file with its plain name.
pub fn aside(plain: &str) -> Name {
    Name::parse(format!(".mutirao-{plain}")).expect("our names are valid")
}

/// Where our output with this plain name is among the outputs of a job that has this result.
pub fn ours(tree: &Tree, result: &Json, plain: &str) -> Option<Name> {
    let is_cut = |field| result.member(field).is_some_and(|count| count.as_str() != "0");
    let is_expected = || match plain {
        "stdout" => is_cut("STDOUT_LEFT_OUT"),
        "stderr" => is_cut("STDERR_LEFT_OUT"),
        RESULT_FILE => result.as_str() == RESULT_IN_FILE,
        // The result of a command names what was left behind itself, unless it is nearly full.
        LEFT_BEHIND_FILE => result.member("STDOUT").is_none() || result.as_str().len() > MAX_JSON_BYTES / 4 * 3,
        _ => true,
    };
    let aside = Some(aside(plain)).filter(|name| tree.get(name).is_some());
    aside.or_else(|| Name::parse(plain).filter(|_| tree.file(plain).is_some() && is_expected()))
}

/// Our outputs other than `output`, which stands for a file of the job.
pub fn all_ours(tree: &Tree, result: &Json) -> Vec<Name> {
    OURS.iter().filter(|plain| **plain != OUTPUT_FILE).filter_map(|plain| ours(tree, result, plain)).collect()
}

/// The output that `--output` means with this path: that of the path, or else the one that is named like its last part.
/// `is_only`: no other output is wanted, so the job's file `output` will do too.
pub fn wanted(tree: &Tree, result: &Json, path: &Name, is_only: bool) -> Option<Name> {
    let named = [path.clone(), path.last()].into_iter().find(|name| tree.get(name).is_some());
    named.or_else(|| ours(tree, result, OUTPUT_FILE).filter(|_| is_only)).and_then(|name| tree.resolve(&name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::tests::{name, tree};

    #[test]
    fn tiny_outputs_travel_in_the_result_and_others_are_only_counted() {
        for (content, is_whole) in [("42".to_owned(), true), ("x".repeat(2000), false)] {
            let outputs = tree(&format!("out/a={content} empty="));
            let mut local = Local::default();
            local.contents.insert(Object::of(content.as_bytes()), content.clone().into());
            let root = listing::write(&outputs, &mut local.listings);
            let mut result = Json::trusted(r#"{"EXIT":0,"mutirao.usage":[1,2]}"#);
            assert_eq!(Attached::add(&mut result, 2, &outputs, root, &local).unwrap(), is_whole);
            assert!(result.as_str().ends_with(r#""mutirao.usage":[1,2]}"#));
            let attached = Attached::of(&result).unwrap();
            assert_eq!(attached.count, 2);
            assert_eq!(attached.outputs().unwrap().map(|(tree, _)| tree), is_whole.then_some(outputs));
        }
    }

    #[test]
    fn a_file_of_the_job_is_never_taken_for_one_of_ours() {
        let cut = Json::trusted(r#"{"STDOUT":"end","STDOUT_LEFT_OUT":9}"#);
        let whole = Json::trusted(r#"{"STDOUT":"all"}"#);
        let own = tree("stdout=1 result.json=2 left-behind.txt=3");
        assert_eq!(all_ours(&own, &whole), []);
        assert_eq!(all_ours(&own, &cut), [name("stdout")]);
        assert_eq!(all_ours(&tree("stdout=1 .mutirao-stdout=2"), &cut), [name(".mutirao-stdout")]);
    }
}
