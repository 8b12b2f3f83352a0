//! Tests `mutirao admin setup` by running a cluster from the files that it generates. Installation under systemd is
//! tested by `.ci/packaging`.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::ports::free_port;
use crate::support::process::{PROGRAM, TestProcess, command, succeeds};
use crate::support::site::SecuredDir;
use crate::support::wait_until;

/// All files under a directory, with their contents.
fn files(dir: &Path) -> BTreeMap<PathBuf, String> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let read = |path: PathBuf| match path.is_dir() {
        true => files(&path),
        false => [(path.clone(), fs::read_to_string(path).unwrap())].into(),
    };
    paths.flat_map(read).collect()
}

/// Starts a master or worker from its generated configuration, changing only the directories.
fn start(machine: &Path, unit: &str, words: &[&str]) -> TestProcess {
    let config = machine.join(format!("{unit}.toml"));
    let text = fs::read_to_string(&config).unwrap();
    fs::write(&config, text.replace("/etc/mutirao/", "")).unwrap();
    TestProcess::spawn(command(words).arg("--config").arg(config).args(["--data-dir", unit]).current_dir(machine))
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn three_masters_and_their_workers_run_from_the_written_directories() {
    let site = SecuredDir::new();
    let dir = site.path("it's a $cluster");
    let hosts = ["127.0.0.2", "127.0.0.3", "127.0.0.4"];
    succeeds(site.command("admin setup").arg(&dir).args(hosts.map(|host| format!("{host}:{}", free_port()))));
    succeeds(site.command("admin setup --renew --worker 127.0.0.5").arg(&dir));
    let machine = |host: &str| dir.join(format!("mutirao-{host}"));
    let _masters = hosts.map(|host| start(&machine(host), "mutirao", &[]));
    let admin = |line: &str| {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!(". \"$1\"/admin.env && {line}"), PROGRAM]).arg(&dir).current_dir(site.path(""));
        String::from_utf8(shell.output().unwrap().stdout).unwrap()
    };
    wait_until("a leader and two voters", || admin("\"$0\" member ls").matches(" votes").count() == 2);
    // The extra worker joins whichever master listens first, but `--local` only queries the first master.
    let workers = hosts.into_iter().chain(["127.0.0.5"]);
    let _workers: Vec<TestProcess> = workers.map(|host| start(&machine(host), "mutirao-worker", &["worker"])).collect();
    wait_until("the added worker", || admin("\"$0\" member ls --local").contains("127.0.0.5-worker"));
    assert_eq!(admin("echo 7 | \"$0\" each 'echo got {}'"), "got 7\n");
    let started = admin("\"$0\" app run web --instances 2 --health http://:PORT/health -- \"$0\" tool webserver");
    assert!(started.contains("2 of 2 ready"), "{started}");
    assert_eq!(admin("unset NODE_SECRET_FILE; \"$0\" job ls || echo refused"), "refused\n");
}

#[test]
fn secrets_go_only_where_they_are_needed_and_later_runs_keep_them() {
    let site = SecuredDir::new();
    let dir = site.path("c");
    let printed = site.ok("admin setup c Lab-1 fd00::2 --worker 10.0.0.3 --proxy 10.0.0.3");
    assert!(printed.contains("/c/mutirao-fd00__2 '[fd00::2]:'") && printed.contains("expires at 20"), "{printed}");
    fs::write(dir.join("mutirao-lab-1/mutirao.toml"), "edited").unwrap();
    let first = files(&dir);
    let copies = |name: &str| -> Vec<&Path> {
        let same = first.iter().filter(|(_, text)| **text == first[&dir.join(name)]);
        same.map(|(path, _)| path.strip_prefix(&dir).unwrap()).collect()
    };
    assert_eq!(copies("ca.key"), ["ca.key"].map(Path::new));
    let masters = ["mutirao-fd00__2/master/secret", "mutirao-lab-1/master/secret", "secret"];
    assert_eq!(copies("secret"), masters.map(Path::new));
    assert!(first.keys().all(|path| path.ends_with("c/ca.pem") || path.metadata().unwrap().mode() & 0o777 == 0o600));

    site.ok("admin setup c lab-1 lab-4");
    let second = files(&dir);
    assert!(first.iter().all(|(path, text)| second[path] == *text));
    let config = &second[&dir.join("mutirao-lab-4/mutirao.toml")];
    assert!(config.contains(r#"peer = ["[fd00::2]:9101", "lab-1:9101"]"#) && config.contains(r#""::""#), "{config}");

    site.ok("admin setup c --renew");
    let third = files(&dir);
    for (path, text) in &second {
        let is_renewed = ["token", "cert.pem", "cert.key", "admin.env"].iter().any(|name| path.ends_with(name));
        assert_eq!(third[path] != *text, is_renewed, "{path:?}");
        let kept = dir.join("replaced-1").join(path.strip_prefix(&dir).unwrap());
        assert_eq!(third.get(&kept), is_renewed.then_some(text), "{path:?}");
    }

    for host in ["../x", "a;b", "$(id)", "a\"b", "0.0.0.0", "--worker=-oProxyCommand"] {
        site.fails(&format!("admin setup c {host}"), 2, "invalid value");
    }
    site.fails("admin setup c lab-1:9200", 1, "another port");
    site.fails("admin setup empty --worker lab-1", 1, "has no master");
    assert!(files(&dir) == third && !site.path("empty").exists());
    for name in ["ca.key", "ca.pem"] {
        fs::remove_file(dir.join(name)).unwrap();
    }
    site.fails("admin setup c lab-5", 1, "the CA of");
    fs::remove_file(dir.join("secret")).unwrap();
    site.fails("admin setup c lab-5", 1, "secret is missing");
}

#[test]
fn a_renewal_keeps_an_authority_that_was_added_on_one_machine() {
    let site = SecuredDir::new();
    site.ok("admin setup c lab-1");
    let file = site.path("c/mutirao-lab-1/worker/ca.pem");
    let both = [&file, &site.path("certs/ca.pem")].map(|path| fs::read_to_string(path).unwrap()).concat();
    fs::write(&file, &both).unwrap();
    site.ok("admin setup c --renew");
    assert_eq!(fs::read_to_string(file).unwrap(), both);
}
