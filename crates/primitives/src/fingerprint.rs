//! Digests and checksums with which programs compare texts, files and directories.
//!
//! The values are stored and exchanged between releases, so the algorithms must never change.

use std::ffi::OsStr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// An order-sensitive hash of these texts. It detects changes, but does not protect against forgery.
pub fn digest<T: AsRef<[u8]>>(texts: impl IntoIterator<Item = T>) -> u64 {
    let all = texts.into_iter().fold(Uuid::NAMESPACE_URL, |before, text| Uuid::new_v5(&before, text.as_ref()));
    let (high, low) = all.as_u64_pair();
    high ^ low
}

/// A checksum that is sent in place of a path or setting, when the value itself must not be sent.
pub fn checksum(value: impl AsRef<OsStr>) -> u32 {
    crc32fast::hash(value.as_ref().as_encoded_bytes())
}

/// Distinguishes a directory from a copy at the same path, without writing to it. All numbers are checksums.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize, Serialize)]
pub struct DirectoryId {
    /// Identifies the running kernel.
    pub boot: u32,
    /// The device, whose number may change at a reboot.
    pub device: u32,
    pub inode: u32,
    /// A checksum of the host name and the time at which the directory was created.
    pub origin: u32,
    pub mount: MountKind,
}

/// The kind of file system that a directory is on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum MountKind {
    #[default]
    Local,
    /// A network file system that shows the inode numbers of its server, as NFS does.
    Network,
    /// A file system that may invent its own inode numbers, as sshfs does.
    Opaque,
}

impl DirectoryId {
    /// Whether both ids refer to the same directory. `None` if that cannot be determined on their file systems.
    pub fn is_same(self, other: DirectoryId) -> Option<bool> {
        let is_same_inode = self.inode == other.inode;
        match self.mount.max(other.mount) {
            _ if self == other => Some(true),
            MountKind::Opaque => None,
            MountKind::Network => Some(is_same_inode),
            MountKind::Local if self.boot == other.boot => Some(is_same_inode && self.device == other.device),
            MountKind::Local => Some(is_same_inode && self.origin == other.origin),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_recognised_through_a_mount_and_after_a_reboot_but_not_in_a_clone() {
        let own = DirectoryId::default();
        let clone = DirectoryId { boot: 1, origin: 1, ..own };
        let mounted = DirectoryId { mount: MountKind::Network, device: 1, ..clone };
        let same = [mounted, DirectoryId { boot: 1, device: 1, ..own }, DirectoryId { origin: 1, ..own }];
        assert_eq!(same.map(|other| own.is_same(other)), [Some(true); 3]);
        let copies = [clone, DirectoryId { inode: 1, ..mounted }, DirectoryId { device: 1, ..own }];
        assert_eq!(copies.map(|other| own.is_same(other)), [Some(false); 3]);
        assert_eq!(own.is_same(DirectoryId { mount: MountKind::Opaque, ..clone }), None);
    }
}
