//! The file stores of real masters and workers: limits, prefetching, encryption and delivery.

use std::fs;
use std::path::Path;

use mutirao_files::Object;
use mutirao_files::link::{LinkAction, LinkRequest, TransferLink};
use mutirao_files::store::Folder;

use crate::support::farm::TestMaster;
use crate::support::files::files;
use crate::support::ports::free_port;
use crate::support::process::{TestProcess, succeeds};
use crate::support::site::SecuredDir;
use crate::support::{DEADLINE, NodeProcess, wait_until};

/// How many files below a directory have this size.
fn count(dir: &Path, size: u64) -> usize {
    files(dir).iter().filter(|path| path.metadata().is_ok_and(|it| it.len() == size)).count()
}

#[test]
fn a_file_above_the_limit_is_neither_read_nor_stored_but_a_listing_may_be_larger() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&["--max-file-bytes", "1M"]);
    let submit = format!("submit --to {} sleep --input", master.address());
    fs::File::create(site.path("huge")).unwrap().set_len(1 << 40).unwrap();
    site.fails(&format!("{submit} huge"), 1, "--max-file-bytes");

    let mut link = TransferLink::open(&master.address().parse().unwrap(), None, DEADLINE, "").unwrap();
    let mut put = |root: &str, objects: &[&str]| {
        let folder = Folder { set: "s".into(), roots: vec![Object::of(root.as_bytes())], ..Folder::default() };
        link.send(&LinkRequest { action: LinkAction::Put, folders: vec![folder], ..LinkRequest::default() })?;
        for bytes in objects.iter().map(|it| it.as_bytes()) {
            link.send_object((Object::of(bytes), 0), Ok(bytes))??;
        }
        link.end()?;
        link.read_answer(&|| Ok(()))
    };
    let large = "x".repeat(2 << 20);
    let root = format!("f a {} 644\n", Object::of(large.as_bytes()));
    for objects in [[&*large, &root], [&root, &large]] {
        assert_eq!(put(&root, &objects).unwrap_err().kind(), std::io::ErrorKind::FileTooLarge);
    }
    assert_eq!(count(master.directory(), 2 << 20), 0);
    let long = String::from_iter((0..6000).map(|number| format!("d {number:0200}\n")));
    assert_eq!(put(&long, &[&long]).unwrap().missing, []);
}

#[test]
fn a_master_survives_an_upload_above_its_ulimit() {
    let site = SecuredDir::new();
    let port = free_port();
    let master = TestProcess::spawn(&mut site.shell(&format!("ulimit -f 16384; exec \"$0\" master --port {port}")));
    let master = NodeProcess::listening(master, port).unwrap();
    fs::write(site.path("big"), vec![0; 17 << 20]).unwrap();
    site.fails(&format!("submit --to {} sleep --input big", master.address()), 1, "too large");
    master.assert_healthy();
}

#[test]
fn a_worker_fetches_the_inputs_of_the_next_job_while_one_runs() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&[]);
    let _worker = site.spawn(&format!("worker --master {} --allow-exec --slots 1 --data-dir w", master.address()));
    fs::write(site.path("a"), "1").unwrap();
    fs::write(site.path("b"), vec![0; 500_000]).unwrap();
    succeeds(site.shell("node each --detach --input {} 'sleep 500 # {}' ::: a b").env("NODE_TO", master.address()));
    wait_until("the second input to arrive", || count(&site.path("w"), 500_000) == 1);
    assert_eq!(master.count("QUEUED"), 1);
}

#[test]
fn encrypted_nodes_show_neither_content_nor_hash_after_a_batch() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&["--seal-key-file", site.path("secret").to_str().unwrap()]);
    let to = master.address();
    let _worker = site.spawn(&format!("worker --master {to} --allow-exec --data-dir w --seal-key-file secret"));
    let content = "zebrafish".repeat(40_000);
    fs::write(site.path("zebrafish"), &content).unwrap();
    site.ok(&format!("each --to {to} --input zebrafish true ::: 1"));
    let hash = Object::of(content.as_bytes()).to_string();
    for path in [files(master.directory()), files(&site.path("w"))].concat() {
        let all = [path.as_os_str().as_encoded_bytes(), &fs::read(&path).unwrap_or_default()].concat();
        let has = |word: &str| memchr::memmem::find(&all, word.as_bytes()).is_some();
        assert!(!has("zebrafish") && !has(&hash[..16]), "{path:?}");
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn outputs_arrive_although_the_secret_was_replaced_during_the_job() {
    let site = SecuredDir::new();
    let secret = site.path("secret").display().to_string();
    succeeds(
        &mut site
            .shell("cp -p secret old; node admin secret new; mkdir -m 700 secret.accepted; cp -p new secret.accepted"),
    );
    let master = TestMaster::start(&["--secret-file", &secret]);
    let to = master.address();
    let _worker = site.spawn(&format!("worker --master {to} --allow-exec --secret-file new"));
    let run = |lines| succeeds(site.shell(lines).env("NODE_TO", &to).env("NODE_SECRET_FILE", "new"));
    run(r#"touch in; node submit --key k --attempts 1 --input in shell.run -- \
        sh -c "echo once >> $SITE/ran; until test -e $SITE/go; do sleep 0.05; done; seq 9000 > out""#);
    wait_until("the job to run", || site.path("ran").exists());
    run("mv secret.accepted/new secret");
    let mut with_old = site.command(&format!("job ls --to {to} --secret-file old"));
    wait_until("the old secret to be refused", || !with_old.output().unwrap().status.success());
    run("touch go; node job show --key k --wait=60 --output out");
    assert_eq!(run("seq 9000 | cmp - out; cat ran"), "once\n");
}
