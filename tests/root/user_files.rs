//! The user's files on disks that ignore case, are not that of the state directory, or are full.

use std::path::Path;
use std::process::Command;

use crate::full_disk::Small;
use crate::support::farm::{Master, worker};
use crate::support::file_histories;
use crate::support::process::{exits, succeeds};
use crate::support::site::Site;

/// A memory card with exFAT, mounted for one test.
struct Card {
    dir: tempfile::TempDir,
    device: String,
}

impl Card {
    fn mount() -> Card {
        let dir = tempfile::tempdir().unwrap();
        let make = "truncate -s 64M image; mkdir card; mkfs.exfat image >&2; losetup --find --show image";
        let device = succeeds(Command::new("sh").args(["-ec", make]).current_dir(&dir)).trim().to_owned();
        let card = Card { dir, device };
        succeeds(Command::new("mount.exfat-fuse").arg(&card.device).arg(card.dir.path().join("card")));
        card
    }
}

impl Drop for Card {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.dir.path().join("card")).status();
        let _ = Command::new("losetup").args(["--detach", &self.device]).status();
    }
}

#[test]
#[ignore = "needs root, a loop device, exfatprogs and exfat-fuse"]
fn random_runs_on_a_disk_that_ignores_case_equal_a_loop_and_can_be_undone() {
    let card = Card::mount();
    file_histories::check(&card.dir.path().join("card"), 11..=15);
}

#[test]
#[ignore = "needs root, a loop device, exfatprogs and exfat-fuse"]
fn names_that_differ_only_in_case_lose_no_file() {
    let card = Card::mount();
    let master = Master::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    let lines = "mkdir Dir; echo 1 > Dir/f; echo 2 > A.JPG; M='node each --batch b --input . --output .'
        $M ::: 'mv Dir dir' 'mv A.JPG A.jpg'; echo *; node batch undo b >&2; echo *
        $M ::: 'echo 3 > a.jpg' 'echo 4 > n; echo 5 > N' || cat Dir/f A.JPG; echo *";
    let site = Site::new();
    let printed =
        succeeds(site.shell(lines).current_dir(card.dir.path().join("card")).env("NODE_TO", master.address()));
    assert_eq!(printed, "A.jpg dir\nA.JPG Dir\n1\n2\nA.JPG Dir\n");
}

#[test]
#[ignore = "needs root, to mount a tmpfs"]
fn a_full_disk_costs_old_outputs_but_no_file_of_the_user() {
    let disk = Small::mount("size=4m");
    let master = Master::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    let site = Site::new();
    let sh = |code, dir: &Path, lines: &str| {
        let (printed, said) = exits(code, site.shell(lines).current_dir(dir).env("NODE_TO", master.address()));
        printed + &said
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
    let said = sh(1, here, merge);
    assert!(said.starts_with("a\nc\n") && said.contains("No space left") && said.contains("(1 not saved)"), "{said}");
    assert_eq!(sh(0, here, "ls; cat c"), "a\nc\nmine\n");
}
