//! What a master has in the folders of its sets. Everything blocks.
//!
//! A folder is a record in the store, or is in the result of its job, or has plain files that curl or an earlier release
//! has uploaded. Each can be read both as trees and as plain files, so senders and receivers of any release fit together.

use std::collections::HashSet;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::sync::Arc;

use mutirao_core::Predecessor;
use mutirao_files::after::{Ending, Header, Layout, check_clashes};
use mutirao_files::attached::Attached;
use mutirao_files::listing::{self, Listings};
use mutirao_files::local::Local;
use mutirao_files::sets::{Holding, Parcel, Unpacker};
use mutirao_files::store::{Folder, Intake, Pin, Scope};
use mutirao_files::{MAX_ENTRIES, Name, Object, Pulse, Pulsing, Tree, refused};
use mutirao_wire::batch::sort_by_place;
use mutirao_wire::files::{INPUTS, Listing, folder_of, is_optional};
use mutirao_wire::{JobId, JobStatus, Json};

use super::Shared;

/// The scope of what the master makes from the files of jobs. Nobody else can send or ask in it.
pub(super) const OWN: &str = "master";

/// A folder.
#[derive(Clone)]
pub(super) struct Place {
    pub(super) set: String,
    pub(super) folder: String,
    /// The result of its job, if that has succeeded with this attempt.
    pub(super) result: Option<Json>,
}

impl Place {
    pub(super) fn inputs(set: &str) -> Place {
        Place { set: set.to_owned(), folder: INPUTS.to_owned(), result: None }
    }

    /// `None` if the job has no files.
    pub(super) fn of(predecessor: &Predecessor) -> Option<Place> {
        let set = predecessor.files.as_ref()?.to_string();
        Some(Place { set, folder: folder_of(&predecessor.job), result: predecessor.job.result.clone() })
    }

    fn holding(&self) -> Holding {
        if self.folder == INPUTS { Holding::Inputs } else { Holding::Outputs }
    }
}

/// How a folder is stored.
pub(super) enum Held {
    Roots(Vec<Object>),
    Attached(Tree, Local),
    /// It is empty if the folder does not exist.
    Plain(Listing),
}

/// A folder as plain files.
pub(super) struct PlainFolder<'a> {
    shared: &'a Shared,
    place: Place,
    pub(super) listing: Listing,
    /// Unless they are stored as such: how they are put together, and their bytes if these are not in the store.
    parcel: Option<(Arc<Parcel>, Option<Local>)>,
}

/// Bytes that can be read from any position, on this thread.
pub(super) trait Content: Read + Seek {}

impl<T: Read + Seek> Content for T {}

impl PlainFolder<'_> {
    /// Fails with `NotFound` if there is no such file.
    pub(super) fn open(&self, name: &str) -> io::Result<Box<dyn Content + '_>> {
        let Some((parcel, local)) = &self.parcel else {
            return Ok(Box::new(self.shared.sets.read(&self.place.set, &self.place.folder, name)?));
        };
        let file = parcel.files.get(name).ok_or(ErrorKind::NotFound)?;
        Ok(match local {
            Some(local) => Box::new(file.open(local)),
            None => Box::new(file.open(self.shared.store.reader())),
        })
    }
}

/// What a job gets from its predecessors.
#[derive(Clone)]
pub(super) struct Inheritance {
    pub(super) job: JobId,
    /// The same for two jobs only if they have the same predecessors, and the same right to read them.
    pub(super) tag: String,
    pub(super) take: Vec<String>,
    pub(super) params: Json,
}

/// The tree of an [`Inheritance`]. Its listings are only in memory, because they can be made again.
pub(super) struct Inherited {
    pub(super) root: Object,
    pub(super) listings: Listings,
    pub(super) contents: HashSet<Object>,
    tree: Tree,
    /// The paths that several predecessors have written.
    clashes: Vec<Name>,
    /// Keeps the contents in the store.
    _layout: Arc<(Layout, Pin)>,
}

impl Shared {
    pub(super) fn held(&self, place: &Place) -> io::Result<Held> {
        if let Some((tree, local)) = place.result.as_ref().and_then(Attached::of).map_or(Ok(None), Attached::outputs)? {
            return Ok(Held::Attached(tree, local));
        }
        match self.store.roots(&place.set, &place.folder)? {
            Some(roots) => Ok(Held::Roots(roots)),
            None => self.sets.list(&place.set, &place.folder).map(Held::Plain),
        }
    }

    /// The inputs of a set have only one form.
    pub(super) fn check_no_plain_inputs(&self, set: &str) -> io::Result<()> {
        if self.sets.has(set) && !self.sets.list(set, INPUTS)?.files.is_empty() {
            return Err(mutirao_files::link::HasPlainInputs::error());
        }
        Ok(())
    }

    pub(super) fn plain(&self, place: Place) -> io::Result<PlainFolder<'_>> {
        let max_bytes = self.sets.max_bytes;
        let pack = |tree: &Tree| self.pack(tree, place.holding());
        let (parcel, version) = match self.held(&place)? {
            Held::Plain(listing) => return Ok(PlainFolder { shared: self, place, listing, parcel: None }),
            Held::Attached(tree, local) => ((Arc::new(pack(&tree)?), Some(local)), place.folder.clone()),
            Held::Roots(roots) => {
                let key = format!("{:?} {roots:?}", place.holding());
                let parcel = self.parcels.get(&key, &|| Ok(()), || pack(&self.store.tree(&roots, MAX_ENTRIES)?))?;
                ((parcel, None), Object::of(key.as_bytes()).to_string()[..32].to_owned())
            }
        };
        let version = Some(version).filter(|_| !parcel.0.files.is_empty());
        let listing = Listing { version, max_bytes: Some(max_bytes), ..parcel.0.listing() };
        Ok(PlainFolder { shared: self, place, listing, parcel: Some(parcel) })
    }

    fn pack(&self, tree: &Tree, holding: Holding) -> io::Result<Parcel> {
        // An archive that is put together here may be larger than the files that the master takes.
        let parcel = Parcel::of(tree, holding, Some(self.sets.max_bytes.saturating_add(8192)))?;
        let detail = "these files are too many for the routes of plain files";
        if parcel.unfit.is_empty() { Ok(parcel) } else { Err(io::Error::new(ErrorKind::FileTooLarge, detail)) }
    }

    /// A part of a folder as plain files. Its objects are in the store.
    pub(super) fn plain_part(&self, place: Place, part: &Tree) -> io::Result<PlainFolder<'_>> {
        let parcel = Arc::new(self.pack(part, place.holding())?);
        Ok(PlainFolder { shared: self, place, listing: parcel.listing(), parcel: Some((parcel, None)) })
    }

    /// What a job takes of each predecessor, in the order of [`headers`]. The pin keeps that in the store.
    pub(super) fn taken(&self, Inheritance { job, tag, take, .. }: &Inheritance) -> io::Result<(Vec<Tree>, Pin)> {
        let layout = self.layouts.get(tag, &|| Ok(()), || self.lay_out(job.clone(), &|| Ok(())))?;
        Ok((layout.0.select_by_job(take)?, layout.1.clone()))
    }

    /// The roots of the inputs of a job with this set.
    pub(super) fn inputs(&self, set: &str, pulse: Pulse<'_>) -> io::Result<Vec<Object>> {
        if is_optional(set) {
            return Ok(Vec::new());
        }
        let place = Place::inputs(set);
        match self.held(&place)? {
            Held::Roots(roots) => Ok(roots),
            Held::Plain(listing) => check_inputs(&listing).and_then(|()| self.import(&place, &listing, pulse)),
            Held::Attached(..) => unreachable!("inputs have no result"),
        }
    }

    /// Puts plain files into the store, once for each version of their folder.
    fn import(&self, place: &Place, listing: &Listing, pulse: Pulse<'_>) -> io::Result<Vec<Object>> {
        let Some(version) = &listing.version else { return Ok(Vec::new()) };
        let folder = format!("{} {version}", place.folder);
        self.imports.alone(&format!("{} {folder}", place.set), pulse, || {
            if let Some(roots) = self.store.roots(&place.set, &folder)? {
                return Ok(roots);
            }
            let mut intake = self.store.intake(Scope::of(OWN), &self.store.pin()?);
            let mut unpacker = Unpacker::new(place.holding());
            for (name, size) in Unpacker::in_order(listing) {
                let mut bytes = io::BufReader::new(Pulsing(self.sets.read(&place.set, &place.folder, &name)?, pulse));
                unpacker.add(&name, size, &mut bytes, &mut |size, bytes| intake.add(size, bytes))?;
            }
            let roots = vec![intake.add_tree(&unpacker.tree)?];
            intake.record(&[Folder { set: place.set.clone(), folder, roots: roots.clone() }]).map(|()| roots)
        })
    }

    /// The outputs of an attempt. Those that are not in the store yet are put there.
    fn outputs(&self, place: &Place, intake: &mut Intake<'_>, pulse: Pulse<'_>) -> io::Result<Tree> {
        let roots = match self.held(place)? {
            Held::Roots(roots) => roots,
            Held::Plain(listing) => self.import(place, &listing, pulse)?,
            Held::Attached(tree, local) => {
                for (_, file) in tree.files() {
                    intake.receive(file.content, 0, &mut local.open(file.content, 0)?)?;
                }
                return Ok(tree);
            }
        };
        self.store.tree(&roots, MAX_ENTRIES)
    }

    pub(super) fn inherited(
        &self,
        Inheritance { job, tag, take, params }: &Inheritance,
        pulse: Pulse<'_>,
    ) -> io::Result<Arc<Inherited>> {
        let inherited = self.inherited.get(&format!("{tag} {take:?}"), pulse, || {
            let layout = self.layouts.get(tag, pulse, || self.lay_out(job.clone(), pulse))?;
            let (tree, clashes) = layout.0.select_with_clashes(take)?;
            let mut listings = Listings::new();
            let root = listing::write(&tree, &mut listings);
            Ok(Inherited {
                root,
                listings,
                contents: tree.files().map(|(_, file)| file.content).collect(),
                tree,
                clashes,
                _layout: layout,
            })
        })?;
        check_clashes(params, &inherited.tree, &inherited.clashes).map(|()| inherited)
    }

    /// A root of the inputs in a set, in which the files that a job takes have replaced those with the same paths. Workers of
    /// all releases let inputs come first, so this is done here.
    pub(super) fn give_way(&self, set: &str, root: Object, taken: &Inherited, pulse: Pulse<'_>) -> io::Result<Object> {
        let folder = format!("taken {root} {}", taken.root);
        if let Some(&[replaced]) = self.store.roots(set, &folder)?.as_deref() {
            return Ok(replaced);
        }
        let inputs = self.input_trees.get(&root.to_string(), pulse, || self.store.tree(&[root], MAX_ENTRIES))?;
        let names = taken.tree.files().map(|(name, _)| name).chain(&taken.clashes);
        let in_the_way = Vec::from_iter(names.filter(|name| inputs.get(name).is_some()));
        if in_the_way.is_empty() {
            return Ok(root);
        }
        let mut tree = Tree::clone(&inputs);
        for name in in_the_way {
            tree.remove(name);
            if let Some(node) = taken.tree.get(name) {
                tree.insert(name.clone(), node.clone())?;
            }
        }
        let mut intake = self.store.intake(Scope::of(OWN), &self.store.pin()?);
        let replaced = intake.add_tree(&tree)?;
        intake.record(&[Folder { set: set.to_owned(), folder, roots: vec![replaced] }]).map(|()| replaced)
    }

    fn lay_out(&self, job: JobId, pulse: Pulse<'_>) -> io::Result<(Layout, Pin)> {
        let found = self.post.ask_transfers(move |transfers| {
            let view = transfers.core.view();
            view.after_of(&job).map(|_| mutirao_http::predecessors_of(view, &job, transfers.scheduler.now))
        })?;
        // A removed job has no predecessors, and the other jobs with its tag must not get that empty layout.
        let found = found.ok_or_else(|| refused("the job has been removed"))?;
        let predecessors = found.map_err(|error| refused(error.detail))?;
        let pin = self.store.pin()?;
        let mut intake = self.store.intake(Scope::of(OWN), &pin);
        let mut layout = Layout::default();
        for (header, place) in headers(&predecessors) {
            pulse()?;
            if let Some(place) = &place
                && self.is_lost(place)?
            {
                let job = &header.job_id;
                return Err(refused(format!(
                    "the master has lost outputs of its predecessor {job}; run that job again"
                )));
            }
            let outputs = place.map(|place| self.outputs(&place, &mut intake, pulse)).transpose()?;
            layout.add(&header, &outputs.unwrap_or_default())?;
        }
        layout.finish(&self.store, &mut intake, pulse)?;
        Ok((layout, pin))
    }

    /// All objects that these roots stand for.
    pub(super) fn closures(&self, roots: &[Object], pulse: Pulse<'_>) -> io::Result<Vec<Arc<HashSet<Object>>>> {
        let of_root =
            |root: &Object| self.closures.get(&root.to_string(), pulse, || Ok(self.store.survey(&[*root])?.seen));
        roots.iter().map(of_root).collect()
    }
}

/// Fails unless the plain files of a set can be the inputs of a job.
pub(super) fn check_inputs(listing: &Listing) -> io::Result<()> {
    if let Some(name) = listing.partial.keys().next() {
        return Err(refused(format!("the upload of `{name}` was not complete when the job began")));
    }
    if listing.files.is_empty() {
        return Err(refused("the master has no files in the set that FILES names; upload them before the job"));
    }
    Ok(())
}

/// The predecessors in the order in which a job gets them, each with the folder of its outputs.
pub(super) fn headers(predecessors: &[Predecessor]) -> Vec<(Header, Option<Place>)> {
    let text = |json: &Option<Json>| json.as_ref().map_or("null", Json::as_str).to_owned();
    let mut headers = Vec::new();
    for of_name in predecessors.chunk_by(|one, other| one.name == other.name) {
        let width = of_name.len().to_string().len();
        for (predecessor, number) in in_input_order(of_name).into_iter().zip(1..) {
            let header = Header {
                name: predecessor.name.to_string(),
                number: format!("{number:0width$}"),
                job_id: predecessor.job.job_id.to_string(),
                row: text(&predecessor.row),
                params: text(&predecessor.params),
                result: text(&predecessor.job.result),
                files: Vec::new(),
                ending: predecessor.may_fail.then(|| Ending {
                    status: predecessor.job.status.as_str().to_owned(),
                    reason: predecessor.job.reason.clone(),
                }),
            };
            // What a failed job has written may be half of a file.
            headers.push((header, Place::of(predecessor).filter(|_| predecessor.job.status == JobStatus::Ok)));
        }
    }
    headers
}

/// Sorts the jobs of a batch by the `N` of their `ROW`, because a full queue may have accepted them in another order.
/// If these numbers do not tell them apart, they stay in the order of their acceptance.
fn in_input_order(jobs: &[Predecessor]) -> Vec<&Predecessor> {
    let mut jobs = Vec::from_iter(jobs);
    sort_by_place(&mut jobs, |job| job.row.as_ref()?.member("N")?.as_str().parse().ok());
    jobs
}

/// Lets `take` read a plain file from byte `from` on.
pub(super) fn read_from(
    folder: &PlainFolder<'_>,
    name: &str,
    from: u64,
    take: &mut dyn FnMut(&mut dyn Read) -> io::Result<()>,
) -> io::Result<()> {
    let mut file = folder.open(name)?;
    file.seek(SeekFrom::Start(from))?;
    take(&mut file)
}

#[cfg(test)]
mod tests {
    use mutirao_wire::{Body, ServiceName, decode};

    use super::*;

    #[test]
    fn the_jobs_of_a_batch_are_numbered_in_the_order_of_their_inputs() {
        let predecessor = |number: u64| {
            let line = format!(r#"{{"TASK":"RESULT","RESPONSE":"OK","JOB_ID":"a-1-{number}","STATUS":"OK"}}"#);
            let Body::JobAnswer(answer) = decode(line.as_bytes()).unwrap().body else { panic!("it is about a job") };
            let row = Json::new(format!(r#"{{"N":{number}}}"#));
            Predecessor {
                name: ServiceName::new("b").unwrap(),
                job: answer.job,
                params: None,
                row,
                files: None,
                may_fail: false,
            }
        };
        let headers = headers(&[10, 1, 2, 3, 4, 5, 6, 7, 8, 9].map(predecessor));
        let ends = [&headers[0].0, &headers[9].0].map(|it| (it.number.as_str(), it.job_id.as_str()));
        assert_eq!(ends, [("01", "a-1-1"), ("10", "a-1-10")]);
    }
}
