//! Gives a command the user's home directory and [named paths](mutirao_wire::places) at their own places.
//!
//! | The job reaches a place | through |
//! |---|---|
//! | by its absolute path | a mount in its view, or the disk that the worker shares with the user |
//! | by `$HOME` | a private home directory, unless the worker's own is the user's |
//! | by `..` | the view, or else a link beside the job's directory |
//!
//! A private home is at the user's own path if the view can have it there without hiding anything of the worker. A job
//! that cannot reach a place in the way in which the user has named it is refused.
//!
//! A setup gets the same home and inputs. Its home lasts as long as its products, which may name it, and the homes of its
//! jobs have links to what it has put there.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::{env, fs, io};

use mutirao_os::fingerprints::directory_id;
use mutirao_os::locked;
use mutirao_os::observed::version_at;
use mutirao_process::view::{Shown, View};
use mutirao_wire::cause::Cause;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::observation::{Version, escape_path, unescape_path};
use mutirao_wire::places::{HomeSettings, NamedPlace, SETTINGS_VARIABLE, UserHome};
use mutirao_wire::quote;
use mutirao_wire::terminal::DirectoryId;
use tempfile::TempDir;

use super::account::{ACCOUNTS_FILE, Account};
use super::scaffold::{Part, Scaffold};
use super::{ProjectLayout, join, load_gpu_driver, view_failure};
use crate::setup::{self, SetupLease};
use crate::shell::PreparedCommand;
use crate::{Context, Failure, Workspace};

/// The directories of a private home that all jobs of its user share.
const CACHES: [&str; 4] = [".cache", ".ccache", ".nv", ".triton"];

/// Which command gets the places.
#[derive(Clone, Copy)]
pub(in crate::shell) enum Role<'a> {
    /// A job, with its setup.
    Job(Option<&'a SetupLease>),
    /// A setup, and whether it may have a view.
    Setup(&'a SetupLease, bool),
}

/// A path that the user has named.
pub(super) struct Place {
    pub(super) path: PathBuf,
    /// The entry of the job's directory that is shown there. `None` for an output.
    pub(super) input: Option<PathBuf>,
    pub(super) is_directory: bool,
    is_relative: bool,
    /// Whether the worker's disk has the user's own file or directory there.
    is_shared: bool,
    /// Whether the absolute path leads to it.
    pub(super) is_at_own_path: bool,
    /// What the shared disk had at an output that the job writes directly.
    pub(super) before: Option<Version>,
}

/// The user's home directory.
pub(super) struct Home {
    pub(super) path: PathBuf,
    real: PathBuf,
    id: DirectoryId,
}

/// The places of one command. Dropping it deletes the private home.
#[derive(Default)]
pub(crate) struct JobPlaces {
    /// The job's directory, if it has one.
    pub(super) dir: Option<PathBuf>,
    pub(super) places: Vec<Place>,
    pub(super) home: Option<Home>,
    /// The worker's own home directory, if programs that ignore `HOME` would use it instead of the private one.
    pub(super) account_home: Option<PathBuf>,
    /// The user's directory for which the job's own stands.
    pub(super) anchor: Option<PathBuf>,
    pub(super) is_project: bool,
    /// The private directories in which the command may write, each with the user's path for which it stands.
    pub(super) roots: Vec<(PathBuf, PathBuf)>,
    /// The parent of the job's directory, if it has links to places.
    pub(super) beside: Option<PathBuf>,
    pub(super) scaffold: Scaffold,
    /// The user's version of each settings file that the home has got.
    pub(super) settings: BTreeMap<PathBuf, Version>,
    /// The directory with the user's caches, if the home has links to them.
    pub(super) caches: Option<(PathBuf, SetupLease)>,
    /// The home of the job's setup, if the home has links to its entries.
    pub(super) setup_home: Option<PathBuf>,
    /// What the view has, apart from the project.
    pub(super) shown: BTreeMap<PathBuf, Shown>,
    private: Option<TempDir>,
}

/// What is known about a command while its places are prepared.
struct Site<'a> {
    workspace: &'a Workspace,
    role: Role<'a>,
    /// The command's directory on the worker.
    dir: PathBuf,
    /// The path at which the command sees that directory.
    seen: &'a Path,
    scratch: &'a Path,
    has_view: bool,
    /// Whether the view has the project at its own path.
    has_own_path: bool,
    /// The private home, and whether the view has it at the user's own path.
    home: Option<(PathBuf, bool)>,
    shown: BTreeMap<PathBuf, Shown>,
}

/// A path from the network, if it has the expected form.
fn checked(escaped: &str, is_absolute: bool) -> Option<PathBuf> {
    let path = unescape_path(escaped);
    let is_plain = path.components().skip(is_absolute.into()).all(|part| matches!(part, Component::Normal(_)));
    (is_plain && path.is_absolute() == is_absolute && path.file_name().is_some()).then(|| path.components().collect())
}

fn is_same(dir: &Path, ids: &[DirectoryId]) -> bool {
    directory_id(dir).is_some_and(|own| ids.iter().any(|id| own.is_same(*id) == Some(true)))
}

impl Home {
    fn of(home: &UserHome) -> Option<Home> {
        let path = checked(&home.path, true)?;
        Some(Home { real: checked(home.real.as_ref().unwrap_or(&home.path), true)?, path, id: home.id })
    }

    pub(super) fn below<'p>(&self, path: &'p Path) -> Option<&'p Path> {
        path.strip_prefix(&self.path).or_else(|_| path.strip_prefix(&self.real)).ok()
    }
}

impl Place {
    fn of(named: &NamedPlace, parents: &[DirectoryId], prepared: &PreparedCommand) -> Option<Place> {
        let path = checked(&named.path, true)?;
        let input = if let Some(name) = &named.input { Some(checked(name, false)?) } else { None };
        let is_allowed = prepared
            .sandbox()
            .is_none_or(|sandbox| input.is_some() && sandbox.shared.iter().any(|dir| path.starts_with(dir)));
        let is_shared = is_allowed
            && (input.is_none() || path.exists())
            && path.ancestors().skip(1).any(|dir| is_same(dir, parents));
        let NamedPlace { is_directory, is_relative, .. } = *named;
        Some(Place { path, input, is_directory, is_relative, is_shared, is_at_own_path: is_shared, before: None })
    }

    /// Whether the command's own words have the absolute path.
    fn is_named_in(&self, spec: &CommandSpec) -> bool {
        let path = self.path.to_string_lossy();
        let continues =
            |rest: &str| rest.starts_with(|letter: char| letter.is_alphanumeric() || "._-".contains(letter));
        spec.texts().any(|text| text.split(&*path).skip(1).any(|rest| !continues(rest)))
    }
}

/// The failure of a job that needs a place which this worker cannot show.
pub(in crate::shell) fn unshown(path: &Path, context: &Context) -> Failure {
    context.0.set_cause(Cause::NoEnvironment);
    let why = context.0.workspace.as_ref().and_then(|workspace| workspace.view_error.get());
    Failure::refused(format!(
        "the worker cannot show {} at its own place: {}; move it into the job's directory, or use a Linux worker that \
         allows user namespaces",
        quote(&path.to_string_lossy(), 200),
        why.map_or("it lies too far above the job's directory", String::as_str)
    ))
}

impl PreparedCommand {
    /// Gives the command its places, and its view if it needs one. Call it last, because a view lacks directories that
    /// are created later. `seen` is where the command sees the root of its project.
    pub(in crate::shell) fn add_places(
        &mut self,
        project: Option<(&ProjectLayout<'_>, &Path)>,
        role: Role<'_>,
        spec: &CommandSpec,
        context: &Context,
    ) -> Result<(), Failure> {
        let Some((workspace, files)) = context.0.workspace.as_deref().zip(context.files()) else { return Ok(()) };
        if project.is_none() && spec.places().is_none() {
            return Ok(());
        }
        let layout = project.map(|(layout, _)| layout);
        let is_job = matches!(role, Role::Job(_));
        let has_own_path = is_job && layout.is_some_and(|layout| layout.has_own_path);
        let variable = self.inherited.as_ref().and_then(|variables| variables.0.get(SETTINGS_VARIABLE));
        let settings: Option<HomeSettings> = variable.and_then(|it| serde_json::from_slice(it.as_encoded_bytes()).ok());
        let given = spec.places();
        let home = given.and_then(|it| it.home.as_ref()).or(settings.as_ref().map(|it| &it.home));
        let anchor = spec.project.as_ref().map(|it| it.root.clone().into());
        let mut places = JobPlaces {
            home: home.and_then(Home::of),
            anchor: anchor.or_else(|| checked(given?.dir.as_ref()?, true)),
            is_project: layout.is_some(),
            ..JobPlaces::default()
        };
        places.scaffold.is_sandboxed = self.sandbox().is_some();
        places.scaffold.is_reused = !is_job;
        if let Some(given) = given {
            for named in &given.named {
                match Place::of(named, &given.parents, self) {
                    Some(place) => places.places.push(place),
                    None if places.is_project => return Err(unshown(&unescape_path(&named.path), context)),
                    None => {}
                }
            }
        }
        // An output comes before the input at the same path.
        places.places.sort_by(|one, other| (&one.path, &one.input).cmp(&(&other.path, &other.input)));
        let broken = |error: io::Error| Failure::broken(format!("cannot prepare the job's home and paths: {error}"));
        let job_dir = crate::real_dir(&files.dir).map_err(broken)?;
        // The checkpoint of a sandboxed job may have put a link to the owner's files in the place of an input.
        for input in places.places.iter().filter_map(|place| place.input.as_ref()) {
            if job_dir.join(input).canonicalize().is_ok_and(|real| !real.starts_with(&job_dir)) {
                return Err(Failure::refused(format!("the input {input:?} leads out of the job's directory")));
            }
        }
        let dir = match role {
            Role::Job(_) => job_dir.clone(),
            Role::Setup(lease, _) => crate::real_dir(&lease.dir()).map_err(broken)?,
        };
        let mut site = Site {
            workspace,
            role,
            scratch: job_dir.ancestors().nth(2).unwrap_or(&job_dir),
            has_own_path,
            seen: project.map_or(&*dir, |(_, seen)| seen),
            dir: dir.clone(),
            has_view: workspace.view_error.get().is_none() && !matches!(role, Role::Setup(_, false)),
            home: None,
            shown: BTreeMap::new(),
        };
        places.add_home(&mut site, self, settings, spec).map_err(broken)?;
        places.places.retain(|place| is_job || place.input.as_ref().is_some_and(|name| dir.join(name).exists()));
        for index in 0..places.places.len() {
            if !places.add_place(index, &mut site, spec).map_err(broken)? && is_job {
                return Err(unshown(&places.places[index].path, context));
            }
        }
        places.link_setup_home(&site).map_err(broken)?;
        if has_own_path || !site.shown.is_empty() {
            load_gpu_driver(context);
            self.view = match places.plan_view(&site, if is_job { layout } else { None }) {
                Ok(view) => Some(view),
                Err(error) => match role {
                    Role::Job(_) => return Err(view_failure(error, context)),
                    Role::Setup(lease, _) => return self.add_places(project, Role::Setup(lease, false), spec, context),
                },
            };
        }
        if let Some(sandbox_dirs) = &mut self.sandbox_dirs {
            let beside = places.beside.iter().flat_map(|beside| places.scaffold.directories_in(beside));
            sandbox_dirs.spec.writable.extend(places.roots.iter().map(|(root, _)| root).chain(beside).cloned());
            // The command must not be able to replace these directories, in which the worker prepares other jobs.
            let caches = places.caches.iter().flat_map(|(dir, _)| CACHES.map(|name| dir.join(name)));
            sandbox_dirs.spec.writable.extend(caches);
            places.setup_home.iter().for_each(|dir| sandbox_dirs.spec.allow_read(dir));
            if !is_job {
                // The sandbox shows the links in its workspace, which are beside the setup's directory.
                sandbox_dirs.spec.workspace = dir.parent().map(Path::to_owned);
            }
        }
        places.set_variables(&site, self);
        self.places = Arc::new(JobPlaces { shown: site.shown, dir: Some(dir), ..places });
        *locked(&workspace.places) = Arc::downgrade(&self.places);
        Ok(())
    }
}

impl JobPlaces {
    /// The path of a new private directory that stands for the user's `path`.
    fn new_root(&mut self, path: &Path, site: &Site<'_>) -> io::Result<PathBuf> {
        if let Role::Setup(..) = site.role {
            // A setup has no outputs, and so only its home.
            let home = site.dir.with_file_name(setup::HOME_DIR);
            self.roots.push((home.clone(), path.to_owned()));
            return Ok(home);
        }
        let private = match self.private.take() {
            Some(private) => private,
            None => crate::shell::sandbox_dirs::private_dir_with(".places-", site.scratch)?,
        };
        let root = self.private.insert(private).path().join(self.roots.len().to_string());
        self.roots.push((root.clone(), path.to_owned()));
        Ok(root)
    }

    /// Creates the private home, if the command gets one.
    fn add_home(
        &mut self,
        site: &mut Site<'_>,
        prepared: &PreparedCommand,
        settings: Option<HomeSettings>,
        spec: &CommandSpec,
    ) -> io::Result<()> {
        let Some(home) = &self.home else { return Ok(()) };
        let is_wanted = self.is_project || self.places.iter().any(|place| home.below(&place.path).is_some());
        let own = if prepared.sandbox().is_some() { None } else { env::home_dir() };
        let is_shared = own.as_ref().is_some_and(|own| is_same(own, &[home.id]));
        // Without a view, the user's own home would lead to the real project.
        let needs_link = !site.has_own_path && spec.project.as_ref().is_some_and(|project| project.is_named_from_home);
        if !is_wanted || spec.env.contains_key("HOME") || is_shared && !needs_link {
            return Ok(());
        }
        let is_mounted = site.has_own_path && home.path == home.real && !home.path.join(".").is_dir();
        let user = format!("{} {}", escape_path(&home.path), home.id.origin);
        let below = |path: &Path| home.below(path).filter(|it| it.file_name().is_some()).map(Path::to_owned);
        let project = self.anchor.as_deref().and_then(below);
        let in_place = spec.datasets_in_place.keys().filter_map(|path| checked(&escape_path(path.as_ref()), true));
        let in_place = Vec::from_iter(in_place.filter_map(|path| Some((below(&path)?, path))));
        let named =
            Vec::from_iter(self.places.iter().map(|place| &place.path).chain(&self.anchor).filter_map(|it| below(it)));
        let path = home.path.clone();
        // Nothing is collected from a sandboxed process that is still running, because it could swap in a link meanwhile.
        let uncollected = spec.resident.as_ref().and(prepared.sandbox()).map(|sandbox| sandbox.home.clone());
        let dir = uncollected.clone().map_or_else(|| self.new_root(&path, site), Ok)?;
        match own {
            _ if uncollected.is_some() => {}
            // Any other job may need the software in the worker's home, which it has without places too.
            Some(own) if is_shared || !self.is_project => self.scaffold.mirror(&dir, &own)?,
            _ => self.scaffold.create_dir(&dir)?,
        }
        if let Some(caches) = &site.workspace.caches
            && self.is_project
            && !is_shared
        {
            // The caches count towards a sandbox's disk limit.
            let lease = caches.lease(&user, prepared.sandbox().map_or(u64::MAX, |sandbox| sandbox.disk / 2))?;
            let (caches, _) = self.caches.insert((crate::real_dir(&lease.dir())?, lease));
            for name in CACHES {
                let cache = caches.join(name);
                if !cache.is_dir() {
                    fs::create_dir_all(&cache)?;
                }
                // The scaffold cannot build below a link that a sandboxed job may write through.
                let mut inner = named.iter().chain(in_place.iter().map(|(below, _)| below));
                if !self.scaffold.is_sandboxed || !inner.any(|below| below.starts_with(name)) {
                    self.scaffold.add(&dir, name.as_ref(), Part::Link(&cache))?;
                }
            }
        }
        let settings = if is_shared { None } else { settings };
        for (name, (text, version)) in settings.into_iter().flat_map(|settings| settings.files) {
            if let Some(name) = checked(&name, false) {
                self.scaffold.add(&dir, &name, Part::Text(&text))?;
                self.settings.insert(path.join(name), version);
            }
        }
        for (below, real) in in_place {
            self.scaffold.add(&dir, &below, Part::Link(&real))?;
        }
        if let (Some(below), true) = (project, self.is_project) {
            self.scaffold.add(&dir, &below, if is_mounted { Part::Directory } else { Part::Link(site.seen) })?;
        }
        if is_mounted {
            site.shown.insert(path, Shown::Directory(dir.clone()));
        }
        if self.is_project && !is_shared {
            self.redirect_account(site, &dir, is_mounted, prepared)?;
        }
        site.home = Some((dir, is_mounted));
        Ok(())
    }

    /// Gives a job's private home what its setup has put into its own.
    fn link_setup_home(&mut self, site: &Site<'_>) -> io::Result<()> {
        let (Role::Job(Some(lease)), Some((dir, _)), Some(home)) = (site.role, &site.home, &self.home) else {
            return Ok(());
        };
        let origin = crate::real_dir(&lease.dir())?.with_file_name(setup::HOME_DIR);
        if origin.is_dir() {
            let named = Vec::from_iter(self.places.iter().filter_map(|place| Some(dir.join(home.below(&place.path)?))));
            self.scaffold.fill(dir, &origin, &|path| named.iter().any(|place| place == path))?;
            self.setup_home = Some(origin);
        }
        Ok(())
    }

    /// Makes the private home `dir` that of the worker's [account](super::account) too, if a view can.
    fn redirect_account(
        &mut self,
        site: &mut Site<'_>,
        dir: &Path,
        is_mounted: bool,
        prepared: &PreparedCommand,
    ) -> io::Result<()> {
        let Some(home) = &self.home else { return Ok(()) };
        let account = Account::owning(dir);
        let table = account.as_ref().and_then(|it| it.table_with_home(if is_mounted { &home.path } else { dir }));
        if let Some((table, private)) = table.zip(self.private.as_ref())
            && site.has_own_path
            && prepared.sandbox().is_none()
        {
            let copy = private.path().join("passwd");
            fs::write(&copy, table)?;
            site.shown.insert(ACCOUNTS_FILE.into(), Shown::File(copy));
        } else {
            let own = account.map_or_else(env::home_dir, |account| account.home());
            self.account_home = own.filter(|own| *own == home.path || !home.path.starts_with(own));
        }
        Ok(())
    }

    /// Shows one place in every way that is possible. Returns false if the command must not start.
    fn add_place(&mut self, index: usize, site: &mut Site<'_>, spec: &CommandSpec) -> io::Result<bool> {
        let place = &self.places[index];
        let path = &place.path.clone();
        let input_at = |path: &Path| self.places.iter().find(|it| it.path == path && it.input.is_some());
        // An input brings all that lies below it, and an output collects all outputs below it.
        let outer = self.places[..index].iter().find(|outer| {
            path.starts_with(&outer.path)
                && (outer.path == *path || input_at(&outer.path).is_some() || place.input.is_none())
                && !self.holds_job(outer)
        });
        if let Some(outer) = outer {
            let is_at_own_path = outer.is_at_own_path;
            let is_direct = outer.before.is_some();
            let parents = self.roots.iter().find(|(_, stands_for)| *stands_for == outer.path).cloned();
            if let Some((root, above)) = parents
                && let Some(below) = path.strip_prefix(above).ok().filter(|below| below.file_name().is_some())
            {
                self.scaffold.add(&root, below, if place.is_directory { Part::Directory } else { Part::Vacant })?;
            }
            let place = &mut self.places[index];
            place.is_at_own_path = is_at_own_path;
            place.before = (is_direct && place.input.is_none()).then(|| version_at(path));
            return Ok(true);
        }
        let Place { is_directory, is_relative, is_shared, .. } = *place;
        let is_output = place.input.is_none();
        let holds_job = self.holds_job(place);
        let staged = input_at(path).and_then(|input| input.input.as_ref()).map(|name| site.dir.join(name));
        let below_home = self.home.as_ref().and_then(|home| home.below(path)).map(Path::to_owned);
        let in_home = site.home.clone().zip(below_home);
        let mut is_mounted = in_home.as_ref().is_some_and(|((_, is_mounted), _)| *is_mounted);
        let mut is_beside = false;
        if !holds_job {
            let source = match &staged {
                None if is_directory => Some(self.new_output_dir(path, site)?),
                staged => staged.clone(),
            };
            // A mounted file or a link could not be replaced or edited in place.
            let (part, shown) = match &source {
                None => (Part::Vacant, Shown::Vacant),
                Some(source) if is_directory => (Part::Link(source), Shown::Directory(source.clone())),
                Some(source) if is_output => (Part::Copy(source), Shown::Vacant),
                Some(source) => (Part::Link(source), Shown::File(source.clone())),
            };
            if let Some(((home, false), below)) = &in_home {
                self.scaffold.add(home, below, part)?;
            }
            is_mounted = site.has_own_path || site.has_view && !is_shared;
            if is_mounted {
                self.mount(path, shown, part, site)?;
            }
            if !site.has_own_path {
                is_beside = self.link_beside(path, part, site);
            }
        }
        let place = &mut self.places[index];
        place.is_at_own_path |= is_mounted;
        place.before = (is_output && is_shared && !is_mounted).then(|| version_at(path));
        let is_absolute_missing = !place.is_at_own_path && place.is_named_in(spec);
        Ok(match (self.is_project, is_relative) {
            _ if is_absolute_missing => false,
            (true, true) => is_beside || site.has_view && place.is_at_own_path,
            (true, false) => place.is_at_own_path || in_home.is_some(),
            // The command of any other job may be written for the name in its directory.
            (false, true) => is_beside || !spec.texts().any(|text| text.contains("../")),
            (false, false) => true,
        })
    }

    /// Whether a place has the home directory or the project in it, which showing it would hide.
    fn holds_job(&self, place: &Place) -> bool {
        let project = if self.is_project { self.anchor.as_ref() } else { None };
        project.into_iter().chain(self.home.as_ref().map(|home| &home.path)).any(|it| it.starts_with(&place.path))
    }

    fn new_output_dir(&mut self, path: &Path, site: &Site<'_>) -> io::Result<PathBuf> {
        let dir = self.new_root(path, site)?;
        fs::create_dir(&dir).map(|()| dir)
    }

    /// Adds a place to the view. One inside a private directory gets its mount point there.
    fn mount(&mut self, path: &Path, shown: Shown, part: Part<'_>, site: &mut Site<'_>) -> io::Result<()> {
        let outer = path.ancestors().skip(1).find_map(|above| match site.shown.get(above)? {
            Shown::Directory(source) => Some((source, path.strip_prefix(above).ok()?)),
            _ => None,
        });
        if let Some((outer, below)) = outer {
            let mount_point = match shown {
                Shown::Directory(_) => Part::Directory,
                Shown::File(_) => Part::Text(""),
                Shown::Vacant => part,
            };
            self.scaffold.add(outer, below, mount_point)?;
        }
        site.shown.insert(path.to_owned(), shown);
        Ok(())
    }

    /// Makes `..` lead to a place, if that lies in the parent of the user's directory. Returns whether it does now.
    fn link_beside(&mut self, path: &Path, part: Part<'_>, site: &Site<'_>) -> bool {
        let below = self.anchor.as_ref().and_then(|anchor| path.strip_prefix(anchor.parent()?).ok());
        let (Some(below), Some(beside)) = (below, site.dir.parent()) else { return false };
        let own = if let Role::Setup(..) = site.role { &setup::ENTRIES[..] } else { &site.workspace.own_entries };
        let is_workers = own.iter().any(|name| below.starts_with(name));
        // A sandboxed command cannot create entries there.
        let is_denied = self.scaffold.is_sandboxed && below.iter().count() == 1 && !matches!(part, Part::Link(_));
        if is_workers || is_denied || below.file_name().is_none() {
            return false;
        }
        self.beside = Some(beside.to_owned());
        self.scaffold.add(beside, below, part).is_ok()
    }

    fn plan_view(&mut self, site: &Site<'_>, layout: Option<&ProjectLayout<'_>>) -> io::Result<View> {
        let mut view = View::of_places(&site.shown, layout.map(ProjectLayout::root), site.scratch)?;
        layout.into_iter().try_for_each(|layout| view.set_source(&layout.dir, &layout.kept))?;
        for place in self.places.iter().filter(|place| site.shown.get(&place.path) == Some(&Shown::Vacant)) {
            let is_nested = place.path.ancestors().skip(1).any(|above| site.shown.contains_key(above));
            if let (Some(input), Some(backing), false) = (&place.input, view.backing_of(&place.path), is_nested)
                && let Some((dir, name)) = backing.parent().zip(backing.file_name())
            {
                self.scaffold.add(dir, name.as_ref(), Part::Copy(&site.dir.join(input)))?;
            }
        }
        Ok(view)
    }

    /// Sets `HOME`, and lets the `PATH` lead to the programs that were sent.
    fn set_variables(&self, site: &Site<'_>, prepared: &mut PreparedCommand) {
        let home = site.home.as_ref().zip(self.home.as_ref());
        if let Some(((dir, is_mounted), home)) = home {
            prepared.command.env("HOME", if *is_mounted { &home.path } else { dir });
        }
        let sent_copy = |dir: &Path| {
            self.places.iter().filter(|place| !place.is_at_own_path).find_map(|place| {
                let input = site.dir.join(place.input.as_ref()?);
                match dir.strip_prefix(&place.path) {
                    Ok(below) => Some(join(&input, below)),
                    Err(_) if place.path.parent() != Some(dir) => None,
                    Err(_) => home.and_then(|((private, _), home)| Some(private.join(home.below(dir)?))),
                }
            })
        };
        let users = prepared.inherited.as_ref().and_then(|variables| variables.0.get("PATH"));
        let copies = users.into_iter().flat_map(env::split_paths).filter_map(|dir| Some((sent_copy(&dir)?, dir)));
        let copies = Vec::from_iter(copies);
        if copies.is_empty() {
            return;
        }
        let mut dirs = Vec::from_iter(env::split_paths(&prepared.variable("PATH").unwrap_or_default()));
        for (copy, dir) in copies {
            // The sandbox has removed the directories that it denies.
            dirs.insert(dirs.iter().position(|it| *it == dir).unwrap_or(0), copy);
        }
        prepared.command.envs(env::join_paths(dirs).ok().map(|path| ("PATH", path)));
    }
}
