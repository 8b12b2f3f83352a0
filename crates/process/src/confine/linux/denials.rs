//! Notices when a confined command asks for data of the owner. It may hide the error, and end with a wrong result.
//!
//! The broker sees each file that is opened, and notes the first such path in [`Cell::scratch`]. The job then fails. Any
//! other denied path is only a [`Doubt`]. Nothing here protects the owner.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};

use super::caller::Caller;
use super::harmless;
use super::namespaces::{self, PRIVATE};
use crate::confine::{Cell, Doubt, PROGRAMS};

/// The file with the path that was denied.
const DENIED: &str = "denied";

/// The file with the paths that do not count for this command, one in each line.
const EXCUSED: &str = "excused";

/// The file with the paths that the command has looked for in a private directory, and that the owner has there.
const MISSED: &str = "missed";

/// So much is read of a list of paths.
const MAX_LIST_BYTES: u64 = 1 << 16;

/// The directories of the system, beside those with its programs.
const SYSTEM: [&str; 8] = ["/etc", "/proc", "/sys", "/dev", "/run", "/var", "/boot", "/snap"];

/// The places among them where users keep data.
const FOR_DATA: [&str; 3] = ["/var/tmp", "/dev/shm", "/run/media"];

fn is_of_system(path: &Path) -> bool {
    let is_below = |dirs: &[&str]| dirs.iter().any(|dir| path.starts_with(dir));
    (is_below(&PROGRAMS) || is_below(&SYSTEM)) && !is_below(&FOR_DATA)
}

fn is_excused(cell: &Cell, path: &Path) -> bool {
    listed(&namespaces::outside(&cell.scratch).join(EXCUSED)).any(|excused| excused.starts_with(path))
}

/// Records that the command may not read this path, or not change it. A system file that the account itself may not use
/// does not count, because that would fail anywhere.
pub(super) fn doubt(caller: &Caller<'_>, path: &Path, writes: bool) {
    let real = namespaces::outside(path);
    let counts = match writes {
        true if !is_of_system(path) => true,
        true => real.ancestors().take(2).any(|changed| access(changed, Access::WRITE_OK).is_ok()),
        false => access(&real, Access::READ_OK).is_ok() && !is_excused(&caller.task.cell, path),
    };
    if counts && !harmless::is_optional(caller, path, writes) {
        caller.task.doubt(Doubt::File(path.display().to_string()));
    }
}

/// Whether a command cannot open this path, and probably needs it for its result.
fn is_data_of_owner(cell: &Cell, path: &Path) -> bool {
    let is_of_system = is_of_system(path) || cell.devices.iter().any(|device| device.parent() == path.parent());
    let given = || cell.own.iter().chain(&cell.shared);
    // Many tools search the directories above their own.
    let is_searched =
        cell.own.iter().any(|dir| dir.starts_with(path)) || PRIVATE.iter().any(|(dir, _)| path == Path::new(dir));
    let is_optional = |name: &OsStr| {
        let name = name.to_string_lossy();
        name.starts_with('.') || name.starts_with("hsperfdata_") || name.split('.').skip(1).any(|part| part == "so")
    };
    // A hidden directory above the command's own says nothing about what else is in it.
    let mut own_part = path.ancestors().take_while(|above| !given().any(|dir| dir.starts_with(above)));
    path.is_absolute()
        && !is_of_system
        && !is_searched
        && !given().any(|dir| path.starts_with(dir))
        && !own_part.any(|above| above.file_name().is_some_and(is_optional))
        && !is_excused(cell, path)
        && !harmless::is_library_search(cell, path)
}

/// The command has tried to open this path, which exists or is in a locked directory.
pub(super) fn note(cell: &Cell, path: &Path) {
    if is_data_of_owner(cell, path) {
        // This fails if an earlier path is noted.
        let _: io::Result<()> = File::create_new(namespaces::outside(&cell.scratch).join(DENIED))
            .and_then(|mut file| file.write_all(path.to_string_lossy().as_bytes()));
    }
}

/// This path, and those above it, shall not count. For example, the command has a private file of that name.
pub(in crate::confine) fn excuse(cell: &Cell, path: &Path) {
    add_to(EXCUSED, cell, path);
}

/// The command has looked for this path, as with `test -e`, and a private directory hides it. That counts unless the
/// command then makes a file of that name.
pub(super) fn note_missed(caller: &Caller<'_>, path: &Path) {
    if !is_data_of_owner(&caller.task.cell, path) || !add_to(MISSED, &caller.task.cell, path) {
        doubt(caller, path, false);
    }
}

/// Returns whether the path is in the list now.
fn add_to(list: &str, cell: &Cell, path: &Path) -> bool {
    let list = namespaces::outside(&cell.scratch).join(list);
    let has_room = list.metadata().map_or(0, |found| found.len()) < MAX_LIST_BYTES;
    let append = || writeln!(File::options().append(true).create(true).open(&list)?, "{}", path.display());
    path.is_absolute() && (listed(&list).any(|known| known == path) || (has_room && append().is_ok()))
}

/// The command opens this `.pth` file of the system or of a shared path. If it lists editable packages of the owner,
/// every start of Python looks into their directories, whatever it imports.
pub(super) fn excuse_search_path(cell: &Cell, file: &Path) {
    if file.parent().is_some_and(|dir| dir.ends_with("site-packages") || dir.ends_with("dist-packages")) {
        // In its private `/tmp`, the command could have put anything at that path.
        listed(&namespaces::outside(file)).for_each(|dir| excuse(cell, &dir));
    }
}

fn listed(file: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let lines = File::open(file).into_iter().flat_map(|file| BufReader::new(file.take(MAX_LIST_BYTES)).lines());
    lines.map_while(Result::ok).map(PathBuf::from)
}

/// A path of the owner that the command has asked for in vain. The caller must see the machine's own `/tmp`.
pub(in crate::confine) fn denied_path(cell: &Cell) -> Option<PathBuf> {
    let noted = fs::read_to_string(cell.scratch.join(DENIED)).ok().map(PathBuf::from);
    let was_made = |path: &Path| {
        let private = |(dir, name): &(&str, &str)| Some(cell.scratch.join(name).join(path.strip_prefix(dir).ok()?));
        PRIVATE.iter().filter_map(private).any(|own| own.symlink_metadata().is_ok())
    };
    noted.or_else(|| listed(&cell.scratch.join(MISSED)).find(|path| !was_made(path) && is_data_of_owner(cell, path)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_of_the_owner_count_and_what_programs_only_look_for_does_not() {
        let own = vec!["/home/o/.state/work".into()];
        let cell = Cell { own, shared: vec!["/data/open".into()], ..Cell::default() };
        for path in ["/home/o/a.csv", "/data", "/data/closed", "/tmp/a", "/dev/shm/a", "/var/tmp/a", "/opt/a.sorted"] {
            assert!(is_data_of_owner(&cell, path.as_ref()), "{path}");
        }
        let looks = ["/", "/home/o", "/home/o/.config/a", "/etc/shadow", "/tmp", "/opt/libz.so.1", "pipe:[1]"];
        for path in looks.into_iter().chain(["/data/open/a", "/home/o/.state/work/a"]) {
            assert!(!is_data_of_owner(&cell, path.as_ref()), "{path}");
        }
    }

    #[test]
    fn the_directory_of_an_editable_package_does_not_count_but_its_files_do() {
        let scratch = tempfile::tempdir().unwrap();
        let cell = Cell { scratch: scratch.path().into(), ..Cell::default() };
        let list = scratch.path().join("site-packages/own.pth");
        fs::create_dir(list.parent().unwrap()).unwrap();
        fs::write(&list, "import os\n/home/o/project\n").unwrap();
        excuse_search_path(&cell, &list);
        for path in ["/home/o/project", "/home/o/project/a.csv"] {
            note(&cell, path.as_ref());
        }
        assert_eq!(cell.denied_path().unwrap(), "/home/o/project/a.csv");
    }
}
