//! Transfers the files of a workflow's *steps*. A step's directory is the root of its project, with only the declared
//! files. The relayed program judges the step's report and outputs itself, before it installs any.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use mutirao_files::listing::{escape, unescape};
use mutirao_files::{FileEntry, Object, TreeNode, TreePath};
use mutirao_wire::observation::{Observation, escape_path};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::files::inputs::InputFiles;
use crate::files::outputs::JobOutputs;
use crate::files::saved::SavedOutputs;
use crate::outside::{NeedKind, UserDisk};

/// The member `STEP` of an `UPLOAD`: what a step gets empty, escaped as in a listing.
#[derive(Clone, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(super) struct EmptyEntries {
    directories: Vec<String>,
    files: Vec<String>,
}

impl EmptyEntries {
    /// Adds those that are not among the `inputs`.
    pub(super) fn add_to(&self, mut inputs: InputFiles) -> io::Result<InputFiles> {
        let file = TreeNode::File(FileEntry::plain(Object::of(b"")));
        for (names, node) in [(&self.directories, TreeNode::DIRECTORY), (&self.files, file)] {
            for name in names {
                let invalid = || io::Error::other(format!("{name:?} is not a valid path in a job's directory"));
                inputs.add_missing(unescape(name).ok_or_else(invalid)?, node.clone())?;
            }
        }
        Ok(inputs)
    }
}

/// The request `GATHER`, for an ended step of the project at `base`.
#[derive(Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) struct GatherRequest {
    pub(super) job_id: String,
    pub(super) result: Value,
    path: PathBuf,
    base: PathBuf,
    /// The paths outside the project that do not matter.
    discard: Vec<PathBuf>,
    has_failed: bool,
}

impl GatherRequest {
    /// Saves the step's files at `path`. Returns its links, its report, and the outside paths that it has edited or
    /// needed.
    pub(super) fn serve(&self, outputs: &JobOutputs, saved: &SavedOutputs) -> io::Result<Value> {
        let mut tree = match outputs.tree() {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(json!({})),
            tree => tree?.clone(),
        };
        let target = |(name, node): (&TreePath, &TreeNode)| match node {
            TreeNode::Link(text) => Some((name.clone(), escape_path(Path::new(&*String::from_utf8_lossy(text))))),
            _ => None,
        };
        let links = Vec::from_iter(tree.iter().filter_map(target));
        for name in outputs.made_by_worker()?.iter().chain(links.iter().map(|(name, _)| name)) {
            tree.remove(name);
        }
        outputs.save_part(&tree, &TreePath::default(), &self.path, saved)?;
        let links = BTreeMap::from_iter(links.iter().map(|(name, target)| (escape(name), target)));
        let Some(report) = outputs.observation()? else { return Ok(json!({"LINKS": links})) };
        let observed = json!({"inside": report.inside, "outside": report.outside, "incomplete": report.is_incomplete});
        let disk = UserDisk { discards: self.discard.clone(), ..UserDisk::new(&self.base, false) };
        let edited = disk.edited_in_place(&report);
        Ok(
            json!({"LINKS": links, "OBSERVED": observed, "EDITED": edited, "NEEDED": self.needed_outside(&disk, report)}),
        )
    }

    fn needed_outside(&self, disk: &UserDisk, mut report: Observation) -> Vec<String> {
        report.inside.clear();
        let needs = disk.judge(&report, self.has_failed).into_iter().filter(|need| need.kind != NeedKind::Credential);
        needs.map(|need| escape_path(&need.path)).collect()
    }
}
