//! Serves the requests of one link for files, on a thread. The event loop decides for each what it may do; see `grants`.

use std::cell::{Cell, RefCell};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{self, ErrorKind, Read};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use mutirao_auth::Rights;
use mutirao_core::FileNews;
use mutirao_files::link::{Action, Answer, Link, Request, bytes_of, is_cut};
use mutirao_files::store::{Pin, Reader, Scope};
use mutirao_files::{LARGE, MAX_ENTRIES, Object, Pulse, Pulsing, Source};
use mutirao_wire::command::CommandSpec;
use mutirao_wire::files::INPUTS;
use mutirao_wire::{Attempt, JobId};

use super::fetched::Downloads;
use super::folders::{Held, Inheritance, Inherited, Place};
use super::grants::{Grant, Writing};
use super::{Shared, pacing};

/// The links that a master serves at a time. Each has a thread. From half as many on, none is kept open for later.
pub(super) const MAX_SERVED: usize = 512;

/// How often the core is told that outputs are still arriving.
const TELL_EVERY: Duration = Duration::from_millis(500);

/// What a link remembers between the rounds of one upload.
#[derive(Default)]
struct Upload {
    /// Keeps what has arrived.
    pin: Option<Pin>,
    /// The set that this link has put on hold.
    held: Option<String>,
}

/// Serves a link until it is closed or silent. `rights`: those of whoever has opened it.
pub(super) fn serve(shared: &Shared, mut link: Link, rights: &Rights) -> io::Result<()> {
    let mut upload = Upload::default();
    let mut downloads = Downloads::new(shared);
    loop {
        let request = link.read_request().map(Arc::new);
        let granted = request.and_then(|request| {
            let rights = rights.clone();
            shared.post.ask_transfers(move |transfers| Ok((transfers.grant(&rights, &request)?, request)))?
        });
        let mut has_next_round = false;
        match granted {
            Err(error) => link.answer(Err(error))?,
            Ok((Grant::StoreVariables(set), request)) => link.answer(shared.store_variables(&set, &request))?,
            Ok((Grant::FetchVariables(set), _)) => link.answer(shared.fetch_variables(&set))?,
            Ok((Grant::Park(pool), _)) => return link.answer(Ok(Answer::default())).map(|()| pool.park(link)),
            Ok((Grant::Look(route), _)) => {
                let answer = with_beats(&mut link, |pulse| route.ask(pulse));
                link.answer(answer)?;
            }
            Ok((Grant::Inspect { set, inheritance, is_exact }, request)) => {
                let mut found =
                    with_beats(&mut link, |pulse| Offer::of_inputs(shared, &set, inheritance.as_ref(), pulse));
                if let Ok(offer) = &mut found {
                    offer.answer.is_exact = Some(is_exact);
                }
                read(shared, found, &request, &mut link).map(drop)?;
            }
            Ok((Grant::Next(set, inheritance, params), request)) => {
                let mut found =
                    with_beats(&mut link, |pulse| Offer::of_inputs(shared, &set, inheritance.as_ref(), pulse));
                if let Ok(offer) = &mut found {
                    offer.answer.datasets = Some(CommandSpec::parse(&params).datasets);
                }
                read(shared, found, &request, &mut link).map(drop)?;
            }
            Ok((Grant::Report, request)) => link.answer(shared.route(&request))?,
            Ok((Grant::Start, _)) => link.answer(Ok(Answer::default()))?,
            Ok((Grant::Relay(upstream), request)) => has_next_round = upstream.serve(shared, &request, &mut link)?,
            Ok((Grant::Nothing { wait }, _)) => link.answer(Ok(Answer { wait, ..Answer::default() }))?,
            Ok((Grant::Amend(amending), _)) => {
                let answer = with_beats(&mut link, |pulse| amending.carry_out(shared, pulse));
                link.answer(answer)?;
            }
            Ok((Grant::Write(mut writing), request)) => {
                let answer = upload.receive(shared, &mut writing, &mut link);
                has_next_round = answer.as_ref().is_ok_and(|answer| !answer.missing.is_empty());
                upload.pin.take_if(|_| !has_next_round);
                if request.checkpoint.is_some() && answer.is_ok() && !has_next_round {
                    let roots = writing.folders.first().map(|folder| &folder.roots);
                    let news =
                        FileNews::SavedCheckpoint(BuildHasherDefault::<DefaultHasher>::new().hash_one(roots) as u32);
                    writing.attempt.iter().for_each(|attempt| shared.tell(attempt, news));
                }
                shared.note_shortage(answer.as_ref().err(), writing.attempt.as_ref());
                link.answer(answer)?;
            }
            Ok((Grant::Inputs(set, inheritance, attempt), request)) => {
                let found = with_beats(&mut link, |pulse| Offer::of_inputs(shared, &set, inheritance.as_ref(), pulse));
                let found =
                    found.and_then(|it| it.with_checkpoints(shared, &set, attempt.as_ref().map(|it| &it.job_id)));
                let begun = Instant::now();
                shared.note_shortage(found.as_ref().err(), attempt.as_ref());
                if read(shared, found, &request, &mut link)?
                    && let Some(attempt) = &attempt
                {
                    let sent = (request.action == Action::Get).then(|| begun.elapsed());
                    shared.note_fetch(attempt, (&set, inheritance.as_ref()), bytes_of(&request.objects), sent);
                }
            }
            Ok((Grant::Outputs(place, scope, job), request)) => {
                let found = Offer::of_outputs(shared, &place, &request);
                let found = found.and_then(|it| it.with_checkpoints(shared, &place.set, job.as_ref()));
                if read(shared, found, &request, &mut link)? {
                    downloads.sent(&place, &request);
                    // Without it, a result that becomes the input of the next job would be uploaded again.
                    let _: io::Result<()> = adopt_large(shared, scope, &request);
                }
            }
        }
        if !has_next_round && shared.links.load(Relaxed) > MAX_SERVED / 2 {
            return Ok(());
        }
    }
}

/// Does work that may take long, and keeps the other side of the link waiting meanwhile.
pub(super) fn with_beats<T>(link: &mut Link, work: impl FnOnce(Pulse<'_>) -> T) -> T {
    let link = RefCell::new(link);
    work(&|| link.borrow_mut().beat())
}

impl Shared {
    /// Gives an attempt time if it has to wait for room.
    pub(super) fn note_shortage(&self, error: Option<&io::Error>, attempt: Option<&Attempt>) {
        if let Some(attempt) = attempt.filter(|_| error.is_some_and(|error| error.kind() == ErrorKind::StorageFull)) {
            self.tell(attempt, FileNews::AwaitsRoom);
        }
    }
}

impl Upload {
    fn receive(&mut self, shared: &Shared, writing: &mut Writing, link: &mut Link) -> io::Result<Answer> {
        if writing.is_newest {
            writing.folders.iter_mut().try_for_each(|folder| shared.store.rank_first(folder))?;
        }
        if let Some(set) = writing.hold.as_ref().filter(|set| self.held.as_ref() != Some(set)) {
            shared.sets.hold(set, true)?;
            self.held = Some(set.clone());
        }
        for inputs in writing.folders.iter().filter(|it| it.folder == INPUTS) {
            shared.check_no_plain_inputs(&inputs.set)?;
        }
        let pin = self.pin.take().map_or_else(|| shared.store.pin(), Ok)?;
        let mut intake = shared.store.intake(writing.scope, self.pin.insert(pin));
        let tell_at = Cell::new(Instant::now() + TELL_EVERY);
        let pulse = || {
            if let Some(attempt) = writing.attempt.as_ref().filter(|_| tell_at.get() <= Instant::now()) {
                tell_at.set(Instant::now() + TELL_EVERY);
                shared.tell(attempt, FileNews::Delivers);
            }
            Ok(())
        };
        let max_bytes = shared.sets.max_bytes;
        let begun = Instant::now();
        let mut bytes = 0;
        let mut large = Vec::new();
        let mut receive = || {
            let mut asked_for = None;
            while let Some((object, from)) = link.next_object()? {
                if object.size > max_bytes {
                    // Only a listing may be larger than a file, and the folders tell which objects are listings.
                    let missing = asked_for.take().map_or_else(|| intake.complete(&writing.folders, max_bytes), Ok)?;
                    if !asked_for.insert(missing).iter().any(|(listing, _)| *listing == object) {
                        continue;
                    }
                }
                intake.receive(object, from, &mut Pulsing(&mut *link, &pulse))?;
                bytes += object.size.saturating_sub(from);
                large.extend((object.size >= LARGE).then_some(object));
            }
            Ok(())
        };
        if let Err(error) = receive() {
            // What has arrived is kept for the next try.
            let _: io::Result<()> = intake.flush();
            return Err(error);
        }
        if let Some(attempt) = &writing.attempt {
            shared.note_delivery(attempt, &large, bytes, begun.elapsed());
        }
        let mut missing = intake.complete(&writing.folders, max_bytes)?;
        if let Some(attempt) = writing.attempt.as_ref().filter(|_| !missing.is_empty()) {
            shared.tell(attempt, FileNews::Delivers);
            // An input that the job has copied or renamed need not come back.
            let roots = shared.store.roots(&writing.folders[0].set, INPUTS)?.unwrap_or_default();
            let inputs = shared.closures(&roots, &|| Ok(()))?;
            let wanted = missing.iter().map(|(object, _)| *object);
            let known = Vec::from_iter(wanted.filter(|object| inputs.iter().any(|all| all.contains(object))));
            if !known.is_empty() {
                intake.adopt(&known)?;
                missing = intake.complete(&writing.folders, max_bytes)?;
            }
        }
        let inputs = writing.folders.iter().filter(|it| it.folder == INPUTS && missing.is_empty());
        inputs.filter_map(|it| it.roots.last()).for_each(|root| shared.store.remember_listing(*root));
        Ok(Answer { missing, ..Answer::default() })
    }
}

/// The trees that a request may read.
struct Offer {
    answer: Answer,
    inherited: Option<Arc<Inherited>>,
    /// The answer names the first. A reader may have begun with another.
    checkpoints: Vec<Object>,
}

impl Offer {
    fn of_inputs(shared: &Shared, set: &str, inheritance: Option<&Inheritance>, pulse: Pulse<'_>) -> io::Result<Offer> {
        let mut roots = shared.inputs(set, pulse)?;
        let inherited = inheritance.map(|it| shared.inherited(it, pulse)).transpose()?;
        if let Some((inheritance, taken)) = inheritance.zip(inherited.as_ref())
            && !inheritance.take.is_empty()
        {
            for root in &mut roots {
                *root = shared.give_way(set, *root, taken, pulse)?;
            }
        }
        Ok(Offer {
            answer: Answer { roots, after: inherited.as_ref().map(|it| it.root), ..Answer::default() },
            inherited,
            checkpoints: Vec::new(),
        })
    }

    fn of_outputs(shared: &Shared, place: &Place, request: &Request) -> io::Result<Offer> {
        let mut answer = Answer::default();
        match shared.held(place)? {
            Held::Roots(roots) => answer.roots = roots,
            Held::Plain(listing) => answer.plain = !listing.files.is_empty(),
            Held::Attached(..) => {}
        }
        if let Some(last) = &request.input {
            let inputs = shared.store.tree(&shared.inputs(&place.set, &|| Ok(()))?, MAX_ENTRIES)?;
            answer.is_input = inputs.files().any(|(name, _)| name.last().to_string() == *last);
        }
        Ok(Offer { answer, inherited: None, checkpoints: Vec::new() })
    }

    fn with_checkpoints(mut self, shared: &Shared, set: &str, job: Option<&JobId>) -> io::Result<Offer> {
        self.checkpoints = job.map_or(Ok(Vec::new()), |job| shared.checkpoints(set, job))?;
        self.answer.checkpoint = self.checkpoints.first().copied();
        Ok(self)
    }

    /// Fails unless the request wants only objects of these trees, and the store has them.
    fn check(&self, shared: &Shared, request: &Request, pulse: Pulse<'_>) -> io::Result<()> {
        let closures = shared.closures(&[&self.answer.roots[..], &self.checkpoints].concat(), pulse)?;
        let is_in_memory = |object: &Object| self.inherited.as_ref().is_some_and(|it| it.listings.contains_key(object));
        let stored = Vec::from_iter(request.objects.iter().map(|(object, _)| *object).filter(|it| !is_in_memory(it)));
        let is_offered = |object: &Object| {
            let is_inherited = || self.inherited.as_ref().is_some_and(|it| it.contents.contains(object));
            object.size == 0 || closures.iter().any(|all| all.contains(object)) || is_inherited()
        };
        if !stored.iter().all(is_offered) || request.objects.iter().any(|(object, from)| *from > object.size) {
            return Err(io::Error::new(ErrorKind::PermissionDenied, "an object is not among the files of this job"));
        }
        shared.store.check_presence(&stored)?;
        stored.first().filter(|_| request.verify).map_or(Ok(()), |first| shared.store.verify(*first))
    }
}

/// The objects of an [`Offer`].
struct Offered<'a>(&'a Offer, Reader<'a>);

impl Source for Offered<'_> {
    fn read(&mut self, object: Object, from: u64) -> io::Result<Box<dyn Read + '_>> {
        match self.0.inherited.as_ref().and_then(|it| it.listings.get(&object)) {
            Some(listing) => Ok(Box::new(&listing[from as usize..])),
            None => self.1.read(object, from),
        }
    }
}

/// Answers `ROOTS`, `GET` or `SOURCE`. Returns whether the other side gets objects.
fn read(shared: &Shared, offer: io::Result<Offer>, request: &Request, link: &mut Link) -> io::Result<bool> {
    let offer = match offer {
        Ok(offer) if matches!(request.action, Action::Get | Action::Source) => offer,
        other => return link.answer(other.map(|offer| offer.answer)).map(|()| false),
    };
    match with_beats(link, |pulse| offer.check(shared, request, pulse)) {
        Ok(()) if request.action == Action::Source => link.answer(shared.route(request)).map(|()| true),
        Ok(()) => pacing::answer(shared, request, link, Offered(&offer, shared.store.reader())).map(|()| true),
        Err(error) if is_cut(&error) => Err(error),
        Err(error) => link.answer(Err(error)).map(|()| false),
    }
}

fn adopt_large(shared: &Shared, scope: Scope, request: &Request) -> io::Result<()> {
    let mut intake = shared.store.intake(scope, &shared.store.pin()?);
    intake
        .adopt(&Vec::from_iter(request.objects.iter().map(|(object, _)| *object).filter(|it| it.size >= 4 * LARGE)))?;
    intake.flush()
}
