//! File permission checks, making standard output private, and copying of access control lists and other extended attributes.

use std::fs::File;
use std::io;
use std::path::Path;

/// The extended attribute that holds a file's access control list on Linux.
#[cfg(any(target_os = "linux", target_os = "macos"))]
const ACL: &[u8] = b"system.posix_acl_access";

/// The effective user id. 0 on Windows, like the owner in a [`FileStamp`](crate::FileStamp).
pub fn user_id() -> u32 {
    #[cfg(unix)]
    return rustix::process::geteuid().as_raw();
    #[cfg(not(unix))]
    0
}

/// Whether this user is denied write access to the file or directory. False if it does not exist.
#[cfg(unix)]
pub fn is_write_protected(path: &Path) -> bool {
    use rustix::io::Errno;
    matches!(rustix::fs::access(path, rustix::fs::Access::WRITE_OK), Err(Errno::ACCESS | Errno::PERM | Errno::ROFS))
}

/// Whether the file is read-only. That attribute means nothing for a directory on this system.
#[cfg(not(unix))]
pub fn is_write_protected(path: &Path) -> bool {
    path.metadata().is_ok_and(|found| found.is_file() && found.permissions().readonly())
}

/// Whether a file has a POSIX access control list that its directory does not hand down to all new files.
pub fn has_own_acl(_path: &Path) -> bool {
    #[cfg(target_os = "linux")]
    {
        let has = |path: &Path, name: &str| rustix::fs::lgetxattr(path, name, &mut [0u8; 0]).is_ok();
        has(_path, "system.posix_acl_access") && !_path.parent().is_some_and(|dir| has(dir, "system.posix_acl_default"))
    }
    #[cfg(not(target_os = "linux"))]
    false
}

/// If standard output is a regular file, removes all access to it but its owner's. Call it before printing a
/// credential. Fails if others could still read the file. It does nothing on Windows.
pub fn make_stdout_private() -> io::Result<()> {
    #[cfg(unix)]
    {
        use rustix::fs::{FileType, Mode, fchmod, fstat};

        let stdout = io::stdout();
        let found = fstat(&stdout)?;
        if !FileType::from_raw_mode(found.st_mode).is_file() {
            return Ok(());
        }
        if found.st_mode & 0o077 != 0 {
            fchmod(&stdout, Mode::from_raw_mode(found.st_mode & 0o700))?;
        }
        // Without group bits the list grants nothing, but a later `chmod` would bring its entries back.
        #[cfg(target_os = "linux")]
        let _ = rustix::fs::fremovexattr(&stdout, ACL);
        if fstat(&stdout)?.st_mode & 0o077 != 0 {
            return Err(io::Error::other("its file system ignores permissions"));
        }
    }
    Ok(())
}

/// Copies the extended attributes of `from` to `to`. Only failing to copy an ACL is an error. On a file with an ACL,
/// the mode's group bits hold the ACL's mask, so without the ACL they could give the group access that it did not have.
#[cfg(any(target_os = "linux", target_os = "macos"))]
pub fn copy_extended_attributes(from: &Path, to: &File) -> io::Result<()> {
    use rustix::fs::{XattrFlags, fremovexattr, fsetxattr, getxattr, listxattr};

    let read = |call: &dyn Fn(&mut [u8]) -> rustix::io::Result<usize>| {
        let with_capacity = |size| {
            let mut bytes = vec![0; size];
            call(&mut bytes).map(|count| bytes[..count].to_vec())
        };
        // 64 KiB is Linux's limit for an attribute list or value.
        with_capacity(512)
            .or_else(|error| if error == rustix::io::Errno::RANGE { with_capacity(64 << 10) } else { Err(error) })
    };
    let Ok(names) = read(&|buffer| listxattr(from, buffer)) else { return Ok(()) };
    let names = Vec::from_iter(names.split(|byte| *byte == 0).filter(|name| !name.is_empty()));
    if !names.contains(&ACL) {
        // The new file may have inherited an access control list from its directory.
        let _ = fremovexattr(to, ACL);
    }
    // Skip file capabilities, as writing to the file would also have dropped them.
    for name in names.into_iter().filter(|name| *name != b"security.capability") {
        let value = read(&|buffer| getxattr(from, name, buffer));
        let copied = value.and_then(|value| fsetxattr(to, name, &value, XattrFlags::empty()));
        if name == ACL {
            copied?;
        }
    }
    Ok(())
}

/// Does nothing on this system.
#[cfg(not(any(target_os = "linux", target_os = "macos")))]
pub fn copy_extended_attributes(_: &Path, _: &File) -> io::Result<()> {
    Ok(())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use rustix::fs::{XattrFlags, getxattr, setxattr};

    use super::*;

    #[test]
    fn an_access_control_list_is_copied_where_the_disk_has_any() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| dir.path().join(name));
        File::create(&old).unwrap();
        // The owner, the user 1234, the group, the mask and the others, each with its permissions.
        let entries = [(1u16, 6u16, u32::MAX), (2, 6, 1234), (4, 4, u32::MAX), (16, 6, u32::MAX), (32, 0, u32::MAX)];
        let encode = |(tag, bits, id): (u16, u16, u32)| {
            [&tag.to_le_bytes()[..], &bits.to_le_bytes(), &id.to_le_bytes()].concat()
        };
        let list = [2u32.to_le_bytes().to_vec(), entries.map(encode).concat()].concat();
        let has_lists = setxattr(&old, "system.posix_acl_access", &list, XattrFlags::empty()).is_ok();

        copy_extended_attributes(&old, &File::create(&new).unwrap()).unwrap();

        let mut found = [0; 44];
        let copied = getxattr(&new, "system.posix_acl_access", &mut found[..]).is_ok() && found[..] == list;
        assert_eq!(copied, has_lists);
    }
}
