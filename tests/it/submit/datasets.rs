//! Tests `--dataset` on real workers, and the warning about files that a command mentions but that are not sent with
//! it.

use std::fs;

use crate::support::farm::{TestMaster, worker_command};
use crate::support::process::{TestProcess, command, exits};

/// A user's directory with `data/a` and `data/b`, and a cluster.
struct DatasetProject {
    dir: tempfile::TempDir,
    _worker: TestProcess,
    master: TestMaster,
}

impl DatasetProject {
    fn new() -> DatasetProject {
        let master = TestMaster::start(&[]);
        let _worker =
            TestProcess::spawn(&mut worker_command(&master.address(), "w", &["--allow-exec", "--slots", "4"]));
        let project = DatasetProject { dir: tempfile::tempdir().unwrap(), _worker, master };
        fs::create_dir(project.dir.path().join("data")).unwrap();
        project.write("data/a", "1");
        project.write("data/b", "2");
        project
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.dir.path().join(name), text).unwrap();
    }

    /// Runs a command and returns both outputs. In `words`, `LINE` stands for `line` and `@` for the project directory.
    fn run(&self, code: i32, words: &str, line: &str) -> (String, String) {
        let here = self.dir.path().to_str().unwrap();
        let words = Vec::from_iter(words.split(' ').map(|word| word.replace("LINE", line).replace('@', here)));
        let mut command = command(words.iter().map(String::as_str));
        exits(code, command.env("NODE_TO", self.master.address()).current_dir(&self.dir))
    }
}

#[test]
fn all_jobs_share_one_copy_of_a_dataset_until_one_changes_it() {
    let project = DatasetProject::new();
    let line = "find . -type f -name a -printf %i,";
    let (inode, _) = project.run(0, "submit --wait --batch first --dataset data -- sh -c LINE", line);
    let each = "each --input . --dataset data --after first LINE ::: 1..8";
    assert_eq!(project.run(0, each, &format!("{line} # {{}}")).0, inode.repeat(8));
    project.write("jobs", &format!(r#"{{"SERVICE":"shell","PARAMS":{{"line":"{line}"}}}}"#));
    assert!(inode.ends_with(',') && project.run(0, "submit --wait --dataset data --file jobs", "").0.contains(&inode));

    let (_, output) =
        project.run(1, "submit --wait --attempts 1 --dataset data -- sh -c LINE", "chmod u+w data/a; echo > data/a");
    assert!(output.contains("has changed \"data/a\""), "{output}");
    assert_eq!(project.run(0, "submit --wait --dataset data -- cat data/a", "").0, "1");
}

#[test]
fn an_update_and_a_setup_see_changes_in_both_kinds_of_datasets() {
    for data in ["data", "@/data"] {
        let project = DatasetProject::new();
        project.write("script", "cat made");
        let update = format!("each -k --batch b --update --dataset {{}} cat ::: {data}/a {data}/b");
        let with_setup = format!("submit --wait --input script --dataset {data} --setup LINE -- sh script");
        for (text, report) in [("2", "0 kept"), ("34", "1 kept, 1 to run (1 with changed input files")] {
            project.write("data/b", text);
            let (printed, output) = project.run(0, &update, "");
            assert!(printed == format!("1{text}") && output.contains(report), "{printed} {output}");
            assert_eq!(project.run(0, &with_setup, &format!("test -e made || cat {data}/b > made")).0, text);
        }
    }
}

#[test]
fn no_job_is_ok_once_a_dataset_in_place_has_changed() {
    let (_, output) = DatasetProject::new().run(1, "each -j 1 --dataset @/data LINE ::: c d", "touch data/{}");
    for part in ["has changed while the command ran", "does not see the dataset", "0 OK"] {
        assert!(output.contains(part), "{output}");
    }
}
