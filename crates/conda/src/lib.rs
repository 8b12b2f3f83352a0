//! Makes the bundle of a conda environment file, which the engine of `client` then adds to jobs. It prints nothing.
//!
//! It may use `client` and what is below that.
//!
//! ```text
//!   file       reads what the user has written      requirements   its `pip:` section
//!   mamba      solves and downloads                 wheels         collects what pip adds
//!   list       what was solved, and what it needs   cache          keeps lists and bundles
//!   installer  checks that micromamba runs elsewhere
//!   editable   keeps the wheel of a `-e` project up to date
//!   step       runs a program, and reports its progress
//! ```
//!
//! Only archives, wheels and variables enter a bundle. Addresses of channels do not, because they may have tokens.

mod cache;
mod editable;
mod file;
mod installer;
mod list;
mod mamba;
mod requirements;
mod step;
#[cfg(test)]
mod tests;
mod wheels;

use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};

use cache::Cache;
use file::Environment;
use list::List;
use mamba::Mamba;
use mutirao_client::files::bundle::{Bundle, INSTALLER, ORDER, PACKAGES, WHEELS};
use mutirao_os::Commit;
use mutirao_wire::conda::BUNDLE;
pub use step::{Download, Reporter, StepDisplay};

/// The bundle of a file. If it is in the cache, nothing is solved or downloaded. Errors do not name the file.
pub fn prepare(path: &Path, python: Option<&str>, solve_again: bool, reporter: Reporter) -> io::Result<Bundle> {
    let environment = Environment::read(path, python)?;
    let cache = Cache::of_user()?;
    let kept = || if solve_again { Ok(None) } else { cache.list(&environment.key) };
    let ready = || -> io::Result<Option<Bundle>> {
        let bundle = kept()?.filter(|list| list.pip.is_current(&environment.pip)).and_then(|list| cache.bundle(&list));
        bundle.map(|bundle| with_best_installer(bundle, reporter)).transpose()
    };
    if let Some(bundle) = ready()? {
        return Ok(bundle);
    }
    let work = cache.begin_work(reporter)?;
    // Another command may have made it while this one has waited.
    if let Some(bundle) = ready()? {
        return Ok(bundle);
    }
    if let Some(list) = kept()?
        && let Some(earlier) = cache.bundle(&list)
    {
        let made = work.dir.join("edited").join(BUNDLE);
        link_all(&with_best_installer(earlier, reporter)?.path, &made)?;
        if let Some(pip) = list.pip.refreshed(&made.join(WHEELS), &environment.pip, reporter)? {
            set_fixed_times(&made)?;
            let id = Bundle::open(&made, Vec::new())?.id;
            return cache.store(&environment.key, &List { id, pip, ..list }, &made);
        }
    }
    let mamba = Mamba::find(&work.dir, reporter)?;
    let made = work.dir.join("new").join(BUNDLE);
    let fill = |list| fill(&made, list, &environment, &mamba, &cache);
    let list = match kept()? {
        Some(list) => fill(list).map_err(|error| {
            io::Error::other(format!("{error}\nThe packages were chosen earlier; --solve-again chooses them anew"))
        })?,
        None => fill(List { packages: mamba.solve(&environment)?, ..List::default() })?,
    };
    cache.store(&environment.key, &list, &made)
}

/// Replaces a cached installer that needs libraries, once the user has one that does not.
fn with_best_installer(bundle: Bundle, reporter: Reporter) -> io::Result<Bundle> {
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
    Commit::DURABLE.persist(copy, &cached)?;
    Bundle::open(&bundle.path, bundle.needs)
}

/// Writes the bundle of a list into `dir`, and completes the list.
fn fill(dir: &Path, mut list: List, environment: &Environment, mamba: &Mamba, cache: &Cache) -> io::Result<List> {
    list.check(environment.python.as_deref())?;
    fs::create_dir_all(dir.join(PACKAGES))?;
    fs::copy(&mamba.program, dir.join(INSTALLER))?;
    installer::check(&dir.join(INSTALLER), mamba.reporter)?;
    mamba.fetch(&mut list.packages, environment, &cache.bundles(), &dir.join(PACKAGES))?;
    // The platform of an archive in an explicit list is known only now.
    list.check(None)?;
    fs::write(dir.join(ORDER), String::from_iter(list.packages.iter().map(|package| package.file.clone() + "\n")))?;
    if !environment.variables.is_empty() {
        fs::write(dir.join("variables.json"), serde_json::to_vec(&environment.variables)?)?;
    }
    if !environment.pip.wanted.is_empty() {
        list.pip = wheels::collect(dir, &list, environment, mamba)?;
    }
    set_fixed_times(dir)?;
    let bundle = Bundle::open(dir, Vec::new())?;
    list.needs = list::needs(&list.packages, &bundle.paths(), mamba.glibc());
    list.id = bundle.id;
    Ok(list)
}

/// Copies a tree, with hard links where the disk has them.
fn link_all(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        return fs::hard_link(from, to).or_else(|_| fs::copy(from, to).map(drop));
    }
    fs::create_dir_all(to)?;
    fs::read_dir(from)?.try_for_each(|entry| entry.and_then(|it| link_all(&it.path(), &to.join(it.file_name()))))
}

/// A worker keeps one copy of a file for all bundles only if it has the same time in each.
fn set_fixed_times(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| set_fixed_times(&entry?.path()));
    }
    let file = fs::File::options().read(true).write(cfg!(windows)).open(path)?;
    file.set_modified(UNIX_EPOCH + Duration::from_secs(1_000_000_000))
}
