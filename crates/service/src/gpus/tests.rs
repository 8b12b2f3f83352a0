//! Measures the machines that the stand-in for `nvidia-smi` describes.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use mutirao_wire::ServiceName;
use mutirao_wire::needs::ResourceGrant;

use super::*;

const PATIENCE: Duration = Duration::from_secs(60);
const UNEQUAL: &str = "T400|2048\nA5000|24564\nA5000|24564";
const DETECTS: GpuPolicy = GpuPolicy { detects: true, uses_busy: false };

struct StandIn(tempfile::TempDir);

impl StandIn {
    fn new(gpus: &str) -> StandIn {
        let stand_in = StandIn(tempfile::tempdir().unwrap());
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/nvidia-smi");
        std::os::unix::fs::symlink(script, stand_in.0.path().join("nvidia-smi")).unwrap();
        stand_in.write("gpus", gpus);
        stand_in
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.0.path().join(name), text).unwrap();
    }

    fn offer(&self, declared: Option<u32>, visible: Option<&str>) -> GpuOffer {
        GpuOffer {
            policy: GpuPolicy { detects: declared.is_none(), uses_busy: false },
            declared,
            visible: visible.map(resources::parse_devices),
            has_bus_order: false,
            search_path: self.0.path().into(),
        }
    }
}

/// Lists the devices. `u` marks one that CUDA gets by its UUID instead, `!` a fault, and `*` a busy card.
fn summary(measured: &GpuMeasurement) -> String {
    let mark = |gpu: &Gpu| if gpu.fault.is_some() { "!" } else { ["", "*"][usize::from(gpu.is_busy)] };
    let describe = |(ids, gpu): (&DeviceIds, &Gpu)| {
        assert!(ids.cuda == ids.granted || Some(&ids.cuda) == gpu.uuid.as_ref());
        format!("{}{}{}", ids.granted, if ids.cuda == ids.granted { "" } else { "u" }, mark(gpu))
    };
    Vec::from_iter(measured.devices.iter().zip(&measured.gpus).map(describe)).join(" ")
}

#[test]
fn only_the_cards_that_the_owner_meant_are_measured() {
    let mig = "A100|[Insufficient Permissions]||[N/A]||Enabled\nA100|40960||||Disabled";
    for (gpus, declared, visible, devices, note) in [
        (UNEQUAL, None, None, "0 1 2", ""),
        (UNEQUAL, None, Some("2, 0"), "2 0", ""),
        (UNEQUAL, None, Some("GPU-00000002,1,-1,0"), "2 1", ""),
        (UNEQUAL, None, Some(""), "", "hides all"),
        (UNEQUAL, None, Some("1,7,2"), "1", "from `7` on"),
        (UNEQUAL, None, Some("1,1"), "1", "from `1` on"),
        (UNEQUAL, None, Some("GPU-0000"), "", "from `GPU-0000` on"),
        (UNEQUAL, Some(3), None, "0 1 2", ""),
        (UNEQUAL, Some(1), None, "", "the cards differ"),
        (UNEQUAL, Some(1), Some("GPU-00000001,GPU-00000002"), "GPU-00000001", ""),
        (UNEQUAL, Some(4), None, "", "no GPU `3`"),
        ("A|9000\nA|9000", Some(1), Some("1"), "1", ""),
        ("A|9000", Some(2), Some("0,0"), "", "twice"),
        ("A|9000\nlost\nA|9000", Some(3), None, "0u 1! 2u", "device handle for GPU1"),
        ("lost\nA|9000\nA|9000", None, Some("0,2"), "0! 2u", "device handle for GPU0"),
        ("A|9000|1|[N/A]||||[GPU requires reset]\nA|9000", None, None, "0u! 1u", "GPU 0 is broken"),
        ("A|[GPU is lost]\nA|9000", None, Some("1"), "1u", "GPU 0 is broken"),
        ("A|9000|||||Prohibited\nGB10|[N/A]||[Not Supported]", None, None, "0! 1", ""),
        (mig, None, None, "1u", "GPU 0 is in MIG mode"),
        (mig, Some(2), None, "", "GPU 0 is in MIG mode"),
        (mig, Some(1), Some("MIG-1234"), "", "no GPU `MIG-1234`"),
    ] {
        let stand_in = StandIn::new(gpus);
        let measured = GpuMeter::default().measure(&stand_in.offer(declared, visible), PATIENCE);
        let notes = [&measured.notes[..], &measured.warnings[..]].concat().join("; ");
        assert_eq!(summary(&measured), devices, "{declared:?} {visible:?}: {measured:?}");
        assert!(notes.contains(note) && notes.is_empty() == note.is_empty(), "{declared:?} {visible:?}: {notes}");
    }
}

#[test]
fn nothing_is_offered_without_consent_or_for_a_mere_property() {
    let mut resources = WorkerResources::default();
    assert_eq!(GpuOffer::with_variables(GpuPolicy::default(), &resources, &|_| None), None);
    let offer = GpuOffer::with_variables(DETECTS, &resources, &|_| None).unwrap();
    assert_eq!(GpuMeter::default().measure(&offer, PATIENCE).error, Some(GpuToolError::Missing));
    resources.named.add("gpu").unwrap();
    assert_eq!(GpuOffer::with_variables(DETECTS, &resources, &|_| None), None);
}

#[test]
fn a_card_that_is_gone_after_a_restart_is_listed_until_its_file_is_deleted() {
    let stand_in = StandIn::new("A|24000\nB|24000");
    let file = stand_in.0.path().join(KNOWN_CARDS_FILE);
    let list = |meter: &mut GpuMeter, declared| {
        let gpus = meter.measure(&stand_in.offer(declared, None), PATIENCE).gpus;
        let state = |gpu: &Gpu| if gpu.fault.is_some() { "!" } else { ["", "?"][usize::from(gpu.problem().is_some())] };
        let listed = gpus.iter().filter(|gpu| !gpu.is_forgotten);
        Vec::from_iter(listed.map(|gpu| gpu.model.clone().unwrap_or_default() + state(gpu))).join(" ")
    };
    let restarted = || GpuMeter::remembering(file.clone());
    assert_eq!(list(&mut restarted(), None), "A B");
    stand_in.write("mode", "no-driver");
    assert_eq!([list(&mut restarted(), None), list(&mut restarted(), Some(2))], ["A! B!", "A? B?"]);
    assert_eq!(list(&mut GpuMeter::default(), None), "!");

    stand_in.write("mode", "");
    stand_in.write("gpus", "A|24000");
    let mut meter = restarted();
    assert_eq!([list(&mut meter, None), list(&mut restarted(), None)], ["A B!"; 2]);
    fs::remove_file(&file).unwrap();
    assert_eq!([list(&mut meter, None), list(&mut restarted(), None)], ["A"; 2]);

    stand_in.write("gpus", "A|24000\nB|24000");
    assert_eq!(list(&mut meter, None), "A B");
    stand_in.write("gpus", "lost\nB|24000");
    assert_eq!(list(&mut meter, None), "A! B");
    fs::remove_file(&file).unwrap();
    assert_eq!([list(&mut meter, None), list(&mut restarted(), None)], ["B"; 2]);
    assert_eq!(summary(&meter.measure(&stand_in.offer(None, None), PATIENCE)), "0u! 1u");
}

#[test]
fn cards_keep_their_units_while_the_driver_fails_and_recovers() {
    for (declared, without_driver) in [(None, "0! 1!"), (Some(2), "0* 1")] {
        let stand_in = StandIn::new("A|24000|9000\nA|24000");
        let mut offer = stand_in.offer(declared, None);
        let mut meter = GpuMeter::default();
        let mut after = |file, text| {
            stand_in.write(file, text);
            summary(&meter.measure(&offer, PATIENCE))
        };
        assert_eq!([after("mode", "no-driver"), after("mode", "no-devices"), after("mode", "")], ["", "", "0* 1"]);
        assert_eq!([after("mode", "mismatch"), after("mode", "lost")], [without_driver; 2]);
        assert_eq!([after("mode", ""), after("gpus", "lost\nA|24000")], ["0* 1", "0u! 1u"]);
        assert_eq!(after("gpus", "A|24000\nA|24000|9000"), "0 1*");
        offer.policy.uses_busy = true;
        let overridden = &meter.measure(&offer, PATIENCE).gpus[1];
        assert_eq!((overridden.is_busy, overridden.outside, overridden.used), (false, 0, Some(9000 << 20)));
    }
}

#[test]
fn a_card_that_is_lost_from_the_start_recovers() {
    for (declared, visible) in [(Some(2), None), (None, Some("0,1"))] {
        let stand_in = StandIn::new("lost\nA|24000");
        let offer = stand_in.offer(declared, visible);
        let mut meter = GpuMeter::default();
        assert_eq!(summary(&meter.measure(&offer, PATIENCE)), "0! 1u");
        stand_in.write("gpus", "A|24000|9000\nA|24000");
        assert_eq!(summary(&meter.measure(&offer, PATIENCE)), "0* 1");
    }
}

#[test]
fn a_card_has_the_nominal_size_under_which_it_is_sold() {
    for (mebibytes, sold) in [(11_264, 11), (12_282, 12), (15_360, 16), (23_028, 24), (46_068, 48), (81_559, 80)] {
        assert_eq!(nominal_size(mebibytes << 20), sold << 30);
    }
}

#[test]
fn a_browser_is_not_use_unless_it_takes_much_also_where_the_display_seems_inactive() {
    let stand_in = StandIn::new("A|24000\nA|24000");
    stand_in.write("apps", "0 0 90 /opt/google/chrome/chrome --type=gpu-process\n1 0 900 /usr/lib/firefox/firefox\n");
    assert_eq!(summary(&GpuMeter::default().measure(&stand_in.offer(None, None), PATIENCE)), "0 1*");
}

#[test]
fn a_remote_desktop_takes_memory_but_is_not_use() {
    let stand_in = StandIn::new("A|24000\nA|24000");
    stand_in.write("apps", "0 0 504 /usr/libexec/gnome-remote-desktop-daemon\n1 0 504 /opt/a,b/python3\n");
    let measured = GpuMeter::default().measure(&stand_in.offer(None, None), PATIENCE);
    assert_eq!((summary(&measured).as_str(), measured.gpus[0].outside), ("0 1*", 504 << 20));
}

#[test]
fn fields_that_the_driver_does_not_know_are_left_out() {
    let stand_in = StandIn::new("A|24000||7\nA|24000");
    stand_in.write("apps", "1 0 504\n");
    stand_in.write("unknown", "mig.mode.current pstate process_name");
    let measured = GpuMeter::default().measure(&stand_in.offer(None, None), PATIENCE);
    assert_eq!((summary(&measured).as_str(), measured.gpus[0].load), ("0 1*", Some(7)));
    stand_in.write("unknown", "uuid");
    let measured = GpuMeter::default().measure(&stand_in.offer(None, None), PATIENCE);
    assert!(matches!(measured.error, Some(GpuToolError::Unusable(_))), "{measured:?}");
}

#[test]
fn a_job_that_ends_during_a_slow_reading_is_not_somebody_else() {
    // The other tests see this job too, so it holds a card that they do not have.
    let stand_in = StandIn::new(&"A|24000\n".repeat(4));
    let mut command = Command::new("sh");
    command.args(["-c", "echo; read line"]).envs([("JOB_SLOTS", "1"), ("NEEDS_GPU", "3")]);
    let mut job = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    BufReader::new(job.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    stand_in.write("apps", &format!("3 {} 9000\n", job.id()));
    stand_in.write("gate", "");
    let offer = stand_in.offer(None, None);
    let mut meter = GpuMeter::default();
    while !stand_in.0.path().join("waiting").exists() {
        assert_eq!(meter.measure(&offer, Duration::from_millis(20)).error, Some(GpuToolError::Pending));
    }
    job.wait().unwrap();
    fs::remove_file(stand_in.0.path().join("gate")).unwrap();
    assert_eq!(summary(&meter.measure(&offer, PATIENCE)), "0 1 2 3");
}

#[test]
fn a_hanging_tool_is_started_once_and_leaves_the_last_state() {
    let stand_in = StandIn::new("A|24000|9000\nA|24000");
    let offer = stand_in.offer(None, None);
    let mut meter = GpuMeter::default();
    meter.measure(&offer, PATIENCE);
    stand_in.write("calls", "");
    stand_in.write("mode", "hang");
    let calls = || fs::read_to_string(stand_in.0.path().join("calls")).unwrap();
    let mut later_measurements = 0;
    while later_measurements < 5 {
        let measured = meter.measure(&offer, Duration::from_millis(20));
        assert_eq!((summary(&measured).as_str(), measured.error), ("0* 1", Some(GpuToolError::Pending)));
        later_measurements += usize::from(!calls().is_empty());
    }
    assert_eq!(calls().lines().count(), 1);
    let pid = rustix::process::Pid::from_raw(calls().trim().parse().unwrap()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
    stand_in.write("mode", "");
    assert!((0..2).any(|_| meter.measure(&offer, PATIENCE).error.is_none()));
}

/// Takes 1 GiB on the first visible card through CUDA's driver, prints that card's UUID, and waits for its input to end.
const CUDA_PROGRAM: &str = "
import ctypes, sys, uuid
cuda = ctypes.CDLL('libcuda.so.1')
context, memory, card = ctypes.c_void_p(), ctypes.c_void_p(), ctypes.create_string_buffer(16)
assert cuda.cuInit(0) == 0 and cuda.cuDeviceGetUuid(card, 0) == 0
assert cuda.cuCtxCreate_v2(ctypes.byref(context), 0, 0) == 0
assert cuda.cuMemAlloc_v2(ctypes.byref(memory), ctypes.c_size_t(1 << 30)) == 0
print('GPU-%s' % uuid.UUID(bytes=card.raw), flush=True)
sys.stdin.read()
";

#[test]
#[ignore = "manual: needs idle NVIDIA GPUs and python3, outside a container"]
fn on_a_real_gpu_a_job_gets_the_measured_card_and_only_others_make_it_busy() {
    let offer = GpuOffer::new(DETECTS, &WorkerResources::default()).unwrap();
    let mut meter = GpuMeter::default();
    let idle = meter.measure(&offer, PATIENCE);
    assert!(!idle.gpus.is_empty() && idle.gpus.iter().all(|gpu| !gpu.is_busy), "{idle:?}");
    idle.apply_to_jobs();
    for (unit, card) in idle.gpus.iter().enumerate() {
        for is_granted in [true, false] {
            let units = vec![(ServiceName::new(GPU).unwrap(), vec![unit as u32])];
            let mut command = Command::new("python3");
            command.args(["-c", CUDA_PROGRAM]).stdin(Stdio::piped()).stdout(Stdio::piped());
            command.envs(resources::variables(Some(&ResourceGrant { units, ..ResourceGrant::default() })));
            if !is_granted {
                command.env_remove("NEEDS_GPU");
            }
            let mut program = command.spawn().unwrap();
            let uuid = BufReader::new(program.stdout.take().unwrap()).lines().next().map(Result::unwrap);
            let measured = meter.measure(&offer, PATIENCE).gpus.remove(unit);
            program.wait().unwrap();
            assert_eq!(uuid, card.uuid);
            assert_eq!(measured.is_busy, !is_granted, "{measured:?}");
            assert!(measured.used.is_none_or(|used| used >= 1 << 30), "{measured:?}");
        }
    }
}
