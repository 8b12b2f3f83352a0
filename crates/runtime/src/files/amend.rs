//! Makes the set for a job that is retried with newer inputs. It has all other inputs of the job, and its checkpoint.
//!
//! The job itself changes only with the `RETRY` that names this set.

use std::io::{self, ErrorKind};
use std::iter;

use mutirao_auth::Rights;
use mutirao_files::link::{Amendment, Answer, Request};
use mutirao_files::store::{Folder, Scope};
use mutirao_files::{MAX_ENTRIES, Name, Object, Pulse, Tree, listing, refused};
use mutirao_wire::checkpoint::{INHERITED, series_of};
use mutirao_wire::files::{INPUTS, STDIN_FILE};
use mutirao_wire::spelling::spelled;
use mutirao_wire::{JobId, JobRef};

use super::Shared;
use super::folders::OWN;
use super::grants::as_error;
use crate::event_loop::subjects::Transfers;

/// An amendment that its sender may make. Its sets have their stored names.
pub(super) struct Amending {
    job: JobId,
    /// The set with the newer inputs.
    newer: String,
    paths: Vec<String>,
    /// The set that the job has now.
    before: Option<String>,
    /// Whether the job finds its inputs under their whole paths, as those of `node each` do.
    keeps_paths: bool,
    /// Whether the set is for a new job in the place of this one.
    for_heir: bool,
    /// The set to make.
    set: String,
    /// What the sender calls that set.
    name: String,
}

impl Transfers<'_> {
    pub(super) fn grant_amending(&self, rights: &Rights, request: &Request) -> io::Result<Amending> {
        let both = request.job_id.as_deref().and_then(JobId::new).zip(request.amendment.clone());
        let (job, Amendment { from, paths, for_heir }) =
            both.ok_or_else(|| refused("expected JOB_ID and AMENDMENT"))?;
        let newer = self.stored_set(rights, request, &from, false)?;
        let view = self.core.view();
        let named = JobRef::Id(job.clone());
        let is_visible = rights.user().is_none_or(|user| view.owner_of(&named) == Some(user.name()));
        let unknown = || io::Error::new(ErrorKind::NotFound, "this master has no such job");
        let (service, method) = view.method_of(&named).filter(|_| is_visible).ok_or_else(unknown)?;
        rights.require_method(service.as_str(), method.as_str()).map_err(as_error)?;
        // Whoever knows the name of the new set can read all inputs of the job.
        if !rights.has_all_methods() && view.owner_of(&named) != rights.owner() {
            return Err(io::Error::new(ErrorKind::PermissionDenied, "only its owner may change the inputs of a job"));
        }
        let options = view.job_options(&job);
        let before = options.and_then(|options| options.files.as_ref()).map(ToString::to_string);
        let keeps_paths = options.is_some_and(|options| options.row.is_some());
        // Jobs that share a set also share the new one, but no two share an inherited checkpoint.
        let mut text = spelled("% % %", &[&before, &keeps_paths, &paths]).0;
        if for_heir {
            text += job.as_str();
        }
        let digest = Object::of(text.as_bytes()).to_string();
        let name = format!("{from}-{}", &digest[..19]);
        let set = self.stored_set(rights, request, &name, false)?;
        Ok(Amending { job, newer, paths, before, keeps_paths, for_heir, set, name })
    }
}

impl Amending {
    /// Stores the new set. Doing that again changes nothing.
    pub(super) fn carry_out(&self, shared: &Shared, pulse: Pulse<'_>) -> io::Result<Answer> {
        let mut answer = Answer { set: self.name.clone(), ..Answer::default() };
        let mut intake = shared.store.intake(Scope::of(OWN), &shared.store.pin()?);
        let mut folders = Vec::new();
        if shared.store.roots(&self.set, INPUTS)?.is_none() {
            shared.check_no_plain_inputs(&self.set)?;
            let inputs_in = |set: &String| shared.store.tree(&shared.inputs(set, pulse)?, MAX_ENTRIES);
            let mut tree = self.before.as_ref().map(inputs_in).transpose()?.unwrap_or_default();
            // This stands for no inputs.
            if tree.len() == 1 && tree.file(STDIN_FILE).is_some_and(|file| file.content.size == 0) {
                tree = Tree::default();
            }
            answer.added = replace(&mut tree, &inputs_in(&self.newer)?, &self.paths, self.keeps_paths)?;
            let roots = match &self.before {
                // The roots tell a setup which inputs all jobs share.
                Some(before) if self.paths.is_empty() && !tree.is_empty() => shared.inputs(before, pulse)?,
                _ => vec![intake.add_tree(&tree)?],
            };
            folders.push(Folder { set: self.set.clone(), folder: INPUTS.to_owned(), roots });
        }
        if let Some(before) = &self.before {
            let mut newest = shared.store.checkpoints(before, &series_of(&self.job))?.into_iter().next();
            if self.for_heir
                && let Some(checkpoint) = &mut newest
            {
                checkpoint.folder = format!("{INHERITED}0-0");
                answer.checkpoint = checkpoint.roots.first().copied();
            }
            folders.extend(newest.map(|checkpoint| Folder { set: self.set.clone(), ..checkpoint }));
        }
        intake.record(&folders).map(|()| answer)
    }
}

/// Puts these paths of `newer` into `tree`, each in the place of all that was there. Returns the places that were free.
fn replace(tree: &mut Tree, newer: &Tree, paths: &[String], keeps_paths: bool) -> io::Result<Vec<String>> {
    let mut placed = Tree::default();
    let mut places = Vec::new();
    for path in paths {
        let found = listing::unescape(path).and_then(|name| Some((newer.get(&name)?, name)));
        let (node, name) = found.ok_or_else(|| refused("expected PATHS that the set FROM has"))?;
        let place = if keeps_paths { name.clone() } else { place_of(&name, tree) };
        placed.insert(place.clone(), node.clone())?;
        for (below, node) in newer.below(&name) {
            placed.insert(place.join(&below.within(&name)), node.clone())?;
        }
        places.push(place);
    }
    let added = places.iter().filter(|place| tree.get(place).is_none()).map(listing::escape).collect();
    for place in &places {
        tree.remove(place);
    }
    placed.iter().try_for_each(|(name, node)| tree.insert(name.clone(), node.clone()))?;
    if tree.len() > MAX_ENTRIES { Err(listing::too_many(MAX_ENTRIES)) } else { Ok(added) }
}

/// The longest end of a path that begins with an entry of `tree`, or else its last part.
fn place_of(path: &Name, tree: &Tree) -> Name {
    let mut ends = iter::successors(Some(path.clone()), |end| (end.depth() > 1).then(|| end.within(&end.first())));
    ends.find(|end| tree.get(&end.first()).is_some()).unwrap_or_else(|| path.last())
}

#[cfg(test)]
mod tests {
    use mutirao_files::{FileEntry, Node};

    use super::*;

    fn tree(paths: &str, content: &str) -> Tree {
        let mut tree = Tree::default();
        for path in paths.split(' ') {
            let file = FileEntry::plain(Object::of(content.as_bytes()));
            tree.insert(Name::parse(path).unwrap(), Node::File(file)).unwrap();
        }
        tree
    }

    #[test]
    fn a_newer_input_takes_the_place_that_the_job_knows_it_by() {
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
