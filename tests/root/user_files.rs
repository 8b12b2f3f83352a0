//! Tests saving the user's files on disks that are case-insensitive, full, or separate from the state directory's disk.

use std::path::Path;
use std::process::Command;

use crate::full_disk::Tmpfs;
use crate::support::farm::{TestMaster, worker};
use crate::support::file_histories;
use crate::support::process::{exits, succeeds};
use crate::support::site::SecuredDir;

/// An exFAT disk image, as on a memory card, that is unmounted on drop.
struct ExfatCard {
    dir: tempfile::TempDir,
    device: String,
}

impl ExfatCard {
    fn mount() -> ExfatCard {
        let dir = tempfile::tempdir().unwrap();
        let make = "truncate -s 64M image; mkdir card; mkfs.exfat image >&2; losetup --find --show image";
        let device = succeeds(Command::new("sh").args(["-ec", make]).current_dir(&dir)).trim().to_owned();
        let card = ExfatCard { dir, device };
        succeeds(Command::new("mount.exfat-fuse").arg(&card.device).arg(card.dir.path().join("card")));
        card
    }
}

impl Drop for ExfatCard {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.dir.path().join("card")).status();
        let _ = Command::new("losetup").args(["--detach", &self.device]).status();
    }
}

#[test]
#[ignore = "needs root, a loop device, exfatprogs and exfat-fuse: .ci/run root"]
fn random_runs_on_a_disk_that_ignores_case_equal_a_loop_and_can_be_undone() {
    let card = ExfatCard::mount();
    file_histories::check(&card.dir.path().join("card"), 11..=15);
}

#[test]
#[ignore = "needs root, a loop device, exfatprogs and exfat-fuse: .ci/run root"]
fn names_that_differ_only_in_case_lose_no_file() {
    let card = ExfatCard::mount();
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    let lines = "mkdir Dir; echo 1 > Dir/f; echo 2 > A.JPG; M='node each --batch b --input . --output .'
        $M ::: 'mv Dir dir' 'mv A.JPG A.jpg'; echo *; node batch undo b >&2; echo *
        $M ::: 'echo 3 > a.jpg' 'echo 4 > n; echo 5 > N' || cat Dir/f A.JPG; echo *";
    let site = SecuredDir::new();
    let printed =
        succeeds(site.shell(lines).current_dir(card.dir.path().join("card")).env("NODE_TO", master.address()));
    assert_eq!(printed, "A.jpg dir\nA.JPG Dir\n1\n2\nA.JPG Dir\n");
}

#[test]
#[ignore = "needs root, to mount a tmpfs: .ci/run root"]
fn a_full_disk_costs_old_outputs_but_no_file_of_the_user() {
    let disk = Tmpfs::mount("size=4m");
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    let site = SecuredDir::new();
    let sh = |code, dir: &Path, lines: &str| {
        let (printed, output) = exits(code, site.shell(lines).current_dir(dir).env("NODE_TO", master.address()));
        printed + &output
    };
    let here = disk.0.path();
    let write = |name: &str, size: &str| {
        format!("node each --batch b --output {{}} 'head -c {size} /dev/urandom > {{}}' ::: {name}")
    };
    sh(0, here, &format!("{0}; {0}", write("a", "1500K")));
    assert_eq!(sh(0, here, "ls .mutirao-trash-0/outputs | wc -l; cat .mutirao-trash-0/.gitignore"), "1\n*\n");
    sh(0, here, &write("b", "2M"));
    assert_eq!(sh(0, here, "ls .mutirao-trash-0/outputs; rm b; echo mine > c"), "");

    let merge = "node each --batch m --input . --output . ::: 'ls -A; echo job > c; rm a; head -c 3M /dev/zero > d'";
    let output = sh(1, here, merge);
    assert!(
        output.starts_with("a\nc\n") && output.contains("No space left") && output.contains("(1 not saved)"),
        "{output}"
    );
    assert_eq!(sh(0, here, "ls; cat c"), "a\nc\nmine\n");
}
