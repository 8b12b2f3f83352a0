//! Builds the file set for a job that is retried with newer inputs. The new set keeps the job's other inputs and its
//! checkpoint.
//!
//! The job itself is unchanged until a `RETRY` request names the new set.

use std::io;

use mutirao_auth::Rights;
use mutirao_files::link::{InputAmendment, LinkAnswer, LinkRequest};
use mutirao_files::store::{AccessScope, Folder};
use mutirao_files::{KeepaliveFn, MAX_ENTRIES, Object, Tree, TreePath, listing, refused};
use mutirao_wire::checkpoint::{INHERITED, series_of};
use mutirao_wire::files::{INPUTS, STDIN_FILE};
use mutirao_wire::stable_text::format_stable;
use mutirao_wire::{JobId, JobRef};

use crate::folders::MASTER_SCOPE;
use crate::grants::{forbidden, not_found, to_io_error};
use crate::{SharedFiles, Transfers};

/// Permission to replace some inputs of a job. The master may store a file set under a different name from the one that
/// the sender uses. `name` is the sender's name, and all other file set names here are the stored ones.
pub(crate) struct AmendGrant {
    job: JobId,
    /// The set with the newer inputs.
    newer: String,
    paths: Vec<String>,
    /// The job's current file set.
    old_set: Option<String>,
    /// Whether the job's inputs keep their full paths, as with `mutirao each`.
    keeps_paths: bool,
    /// Whether the set is for a new job that replaces this one.
    for_replacement: bool,
    /// The stored name of the set to create.
    set: String,
    /// The sender's name for the new set.
    name: String,
}

impl Transfers<'_> {
    pub(crate) fn grant_amendment(&self, rights: &Rights, request: &LinkRequest) -> io::Result<AmendGrant> {
        let both = request.job_id.as_deref().and_then(JobId::new).zip(request.amendment.clone());
        let (job, InputAmendment { from, paths, for_replacement }) =
            both.ok_or_else(|| refused("expected JOB_ID and AMENDMENT in a request to change a job's inputs"))?;
        let newer = self.stored_set(rights, request, &from, false)?;
        let view = self.host.view();
        let named = JobRef::Id(job.clone());
        let is_visible = rights.user().is_none_or(|user| view.owner_of(&named) == Some(user.name()));
        let unknown = || not_found("this master has no such job");
        let (service, method) = view.method_of(&named).filter(|_| is_visible).ok_or_else(unknown)?;
        rights.require_method(service.as_str(), method.as_str()).map_err(to_io_error)?;
        // Check ownership, because the caller learns the new set's name, and can read all of the job's inputs with it.
        if !rights.has_all_methods() && view.owner_of(&named) != rights.owner() {
            return Err(forbidden("only a job's owner may change its inputs"));
        }
        let options = view.job_options(&job);
        let old_set = options.and_then(|options| options.files.as_ref()).map(ToString::to_string);
        let keeps_paths = options.is_some_and(|options| options.row.is_some());
        // Derive the new set's name from the old one's, so that jobs which shared the old set also share the new one. A
        // replacement also inherits a checkpoint, so its set must be unique to the job.
        let mut text = format_stable("% % %", &[&old_set, &keeps_paths, &paths]).0;
        if for_replacement {
            text += job.as_str();
        }
        let digest = Object::of(text.as_bytes()).to_string();
        let name = format!("{from}-{}", &digest[..19]);
        let set = self.stored_set(rights, request, &name, false)?;
        Ok(AmendGrant { job, newer, paths, old_set, keeps_paths, for_replacement, set, name })
    }
}

impl AmendGrant {
    /// Stores the new set. This is idempotent.
    pub(crate) fn execute(&self, shared: &SharedFiles, keepalive: KeepaliveFn<'_>) -> io::Result<LinkAnswer> {
        let mut answer = LinkAnswer { set: self.name.clone(), ..LinkAnswer::default() };
        let mut writer = shared.store.writer(AccessScope::of(MASTER_SCOPE), &shared.store.pin()?);
        let mut folders = Vec::new();
        if shared.store.roots(&self.set, INPUTS)?.is_none() {
            shared.check_no_plain_inputs(&self.set)?;
            let inputs_in = |set: &String| shared.store.tree(&shared.inputs(set, keepalive)?, MAX_ENTRIES);
            let mut tree = self.old_set.as_ref().map(inputs_in).transpose()?.unwrap_or_default();
            // A single empty `stdin` file stands for no inputs.
            if tree.len() == 1 && tree.file(STDIN_FILE).is_some_and(|file| file.content.size == 0) {
                tree = Tree::default();
            }
            answer.added = replace(&mut tree, &inputs_in(&self.newer)?, &self.paths, self.keeps_paths)?;
            let roots = match &self.old_set {
                // No input is replaced, so keep the old input trees instead of merging them into one. A job's setup
                // uses the separate trees to identify the inputs that all jobs share.
                Some(old_set) if self.paths.is_empty() && !tree.is_empty() => shared.inputs(old_set, keepalive)?,
                _ => vec![writer.add_tree(&tree)?],
            };
            folders.push(Folder { set: self.set.clone(), folder: INPUTS.to_owned(), roots });
        }
        if let Some(old_set) = &self.old_set {
            let mut newest = shared.store.checkpoints(old_set, &series_of(&self.job))?.into_iter().next();
            if self.for_replacement
                && let Some(checkpoint) = &mut newest
            {
                checkpoint.folder = format!("{INHERITED}0-0");
                answer.checkpoint = checkpoint.roots.first().copied();
            }
            folders.extend(newest.map(|checkpoint| Folder { set: self.set.clone(), ..checkpoint }));
        }
        writer.record(&folders).map(|()| answer)
    }
}

/// Copies these paths from `newer` into `tree`, replacing whatever was there. Returns the destination paths that did
/// not exist in `tree` before.
fn replace(tree: &mut Tree, newer: &Tree, paths: &[String], keeps_paths: bool) -> io::Result<Vec<String>> {
    let mut placed = Tree::default();
    let mut targets = Vec::new();
    for path in paths {
        let found = listing::unescape(path).and_then(|name| Some((newer.get(&name)?, name)));
        let (node, name) =
            found.ok_or_else(|| refused("PATHS must list only files from the upload that FROM names"))?;
        let target = if keeps_paths { name.clone() } else { target_path(&name, tree) };
        placed.insert(target.clone(), node.clone())?;
        for (below, node) in newer.descendants(&name) {
            placed.insert(target.join(&below.relative_to(&name)), node.clone())?;
        }
        targets.push(target);
    }
    let added = targets.iter().filter(|target| tree.get(target).is_none()).map(listing::escape).collect();
    for target in &targets {
        tree.remove(target);
    }
    placed.iter().try_for_each(|(name, node)| tree.insert(name.clone(), node.clone()))?;
    if tree.len() > MAX_ENTRIES { Err(listing::too_many_entries(MAX_ENTRIES)) } else { Ok(added) }
}

/// The longest suffix of a path that begins with an entry of `tree`, or else the path's last component.
fn target_path(path: &TreePath, tree: &Tree) -> TreePath {
    path.suffixes().find(|suffix| tree.get(&suffix.first()).is_some()).unwrap_or_else(|| path.last())
}

#[cfg(test)]
mod tests {
    use mutirao_files::{FileEntry, TreeNode};

    use super::*;

    fn tree(paths: &str, content: &str) -> Tree {
        let mut tree = Tree::default();
        for path in paths.split(' ') {
            let file = FileEntry::plain(Object::of(content.as_bytes()));
            tree.insert(TreePath::parse(path).unwrap(), TreeNode::File(file)).unwrap();
        }
        tree
    }

    #[test]
    fn a_newer_input_replaces_the_file_at_the_jobs_path() {
        // A star marks the newer files.
        for (file, path, keeps_paths, expected, added) in [
            ("run", "run", true, "run* src/a src/b", ""),
            ("src/a", "src/a", true, "run src/a* src/b", ""),
            ("src/a", "src", true, "run src/a*", ""),
            ("lib/run", "lib/run", true, "lib/run* run src/a src/b", "lib/run"),
            ("lib/run", "lib/run", false, "run* src/a src/b", ""),
            ("work/src/b", "work/src/b", false, "run src/a src/b*", ""),
            ("work/new", "work/new", false, "new* run src/a src/b", "new"),
        ] {
            let mut inputs = tree("run src/a src/b", "");
            let free = replace(&mut inputs, &tree(file, "*"), &[path.to_owned()], keeps_paths).unwrap();
            let files = inputs.files().map(|(name, file)| format!("{name}{}", "*".repeat(file.content.size as usize)));
            assert_eq!([Vec::from_iter(files).join(" "), free.concat()], [expected, added]);
        }
    }
}
