//! Builds the package bundle for a conda environment file, which the engine in `client` then adds to jobs. This crate
//! prints nothing.
//!
//! It may use `client` and the crates below that.
//!
//! ```text
//!   environment_file  parses the user's file;  requirements: its `pip:` section
//!   mamba             solves and downloads;  wheels: collects the pip packages
//!   solved_list       the solved packages and their needs;  cache: stores lists and bundles
//!   installer         checks that micromamba can run on other machines
//!   editable          keeps the wheel of a `-e` project up to date
//!   step              runs a program, and reports its progress
//! ```
//!
//! A bundle contains package archives, wheels and variables, but no channel URLs, because those may include tokens.

mod cache;
mod editable;
mod environment_file;
mod installer;
mod mamba;
mod requirements;
mod solved_list;
mod step;
#[cfg(test)]
mod tests;
mod wheels;

use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};

use cache::BundleCache;
use environment_file::EnvironmentFile;
use mamba::Micromamba;
use mutirao_client::files::bundle::{CondaBundle, INSTALLER, ORDER_FILE, PACKAGES, WHEELS};
use mutirao_os::CommitMode;
use mutirao_wire::conda::BUNDLE;
use solved_list::SolvedList;
pub use step::{CondaReporter, DownloadProgress, StepDisplay};

/// Returns the bundle for an environment file. If it is cached, nothing is solved or downloaded. Errors do not name the
/// file.
pub fn prepare(
    path: &Path,
    python: Option<&str>,
    solve_again: bool,
    reporter: CondaReporter,
) -> io::Result<CondaBundle> {
    let environment = EnvironmentFile::read(path, python)?;
    let cache = BundleCache::for_current_user()?;
    let cached_list = || if solve_again { Ok(None) } else { cache.list(&environment.key) };
    let ready = || -> io::Result<Option<CondaBundle>> {
        let bundle =
            cached_list()?.filter(|list| list.pip.is_current(&environment.pip)).and_then(|list| cache.bundle(&list));
        bundle.map(|bundle| with_best_installer(bundle, reporter)).transpose()
    };
    if let Some(bundle) = ready()? {
        return Ok(bundle);
    }
    let work = cache.lock_for_build(reporter)?;
    // Another command may have built the bundle while this one waited for the lock.
    if let Some(bundle) = ready()? {
        return Ok(bundle);
    }
    if let Some(list) = cached_list()?
        && let Some(earlier) = cache.bundle(&list)
    {
        let staging = work.dir.join("edited").join(BUNDLE);
        link_all(&with_best_installer(earlier, reporter)?.path, &staging)?;
        if let Some(pip) = list.pip.refreshed(&staging.join(WHEELS), &environment.pip, reporter)? {
            set_fixed_times(&staging)?;
            let id = CondaBundle::open(&staging, Vec::new())?.id;
            return cache.store(&environment.key, &SolvedList { id, pip, ..list }, &staging);
        }
    }
    let mamba = Micromamba::find(&work.dir, reporter)?;
    let staging = work.dir.join("new").join(BUNDLE);
    let fill = |list| build_bundle(&staging, list, &environment, &mamba, &cache);
    let list = match cached_list()? {
        Some(list) => fill(list).map_err(|error| {
            io::Error::other(format!(
                "{error}\nThe package versions come from an earlier run; add --solve-again to choose them again"
            ))
        })?,
        None => fill(SolvedList { packages: mamba.solve(&environment)?, ..SolvedList::default() })?,
    };
    cache.store(&environment.key, &list, &staging)
}

/// Replaces a cached installer that depends on shared libraries, if the user now has a self-contained one.
fn with_best_installer(bundle: CondaBundle, reporter: CondaReporter) -> io::Result<CondaBundle> {
    let cached = bundle.path.join(INSTALLER);
    if installer::is_self_contained(&cached) {
        return Ok(bundle);
    }
    let Some(better) = mamba::program().filter(|program| installer::is_self_contained(program)) else {
        return installer::check(&cached, reporter).map(|()| bundle);
    };
    let copy = tempfile::NamedTempFile::new_in(bundle.path.with_file_name(""))?;
    fs::copy(better, &copy)?;
    set_fixed_times(copy.path())?;
    CommitMode::DURABLE.persist(copy, &cached)?;
    CondaBundle::open(&bundle.path, bundle.needs)
}

/// Builds the bundle for a solved list in `dir`. Returns the list with its wheels, needs and id filled in.
fn build_bundle(
    dir: &Path,
    mut list: SolvedList,
    environment: &EnvironmentFile,
    mamba: &Micromamba,
    cache: &BundleCache,
) -> io::Result<SolvedList> {
    list.check(environment.python.as_deref())?;
    fs::create_dir_all(dir.join(PACKAGES))?;
    fs::copy(&mamba.program, dir.join(INSTALLER))?;
    installer::check(&dir.join(INSTALLER), mamba.reporter)?;
    mamba.fetch(&mut list.packages, environment, &cache.bundles(), &dir.join(PACKAGES))?;
    // Check again, because the platform of an archive in an explicit list is known only after it is fetched.
    list.check(None)?;
    fs::write(
        dir.join(ORDER_FILE),
        String::from_iter(list.packages.iter().map(|package| package.file.clone() + "\n")),
    )?;
    if !environment.variables.is_empty() {
        fs::write(dir.join("variables.json"), serde_json::to_vec(&environment.variables)?)?;
    }
    if !environment.pip.wanted.is_empty() {
        list.pip = wheels::collect(dir, &list, environment, mamba)?;
    }
    set_fixed_times(dir)?;
    let bundle = CondaBundle::open(dir, Vec::new())?;
    list.needs = solved_list::needs(&list.packages, &bundle.paths(), mamba.glibc());
    list.id = bundle.id;
    Ok(list)
}

/// Copies a directory tree, using hard links if the file system supports them.
fn link_all(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        return fs::hard_link(from, to).or_else(|_| fs::copy(from, to).map(drop));
    }
    fs::create_dir_all(to)?;
    fs::read_dir(from)?.try_for_each(|entry| entry.and_then(|it| link_all(&it.path(), &to.join(it.file_name()))))
}

/// Gives all files a fixed modification time, because a worker shares a file among bundles only if its time is the same
/// in each.
fn set_fixed_times(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| set_fixed_times(&entry?.path()));
    }
    let file = fs::File::options().read(true).write(cfg!(windows)).open(path)?;
    file.set_modified(UNIX_EPOCH + Duration::from_secs(1_000_000_000))
}
