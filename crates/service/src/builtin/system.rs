//! `system`: information about the machine and this node.

use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mutirao_wire::slots::FEATURES_METHOD;
use mutirao_wire::{Json, ServiceOffer};
use serde_json::{Value, json};

use super::offer;
use crate::cache::CacheFilter;
use crate::resources::machine_memory;
use crate::{Context, Failure, Service, call_with_values};

/// Maximum age of the memory measurement. Measuring takes about 30 us, and these methods run on the node's event loop.
const MAX_SAMPLE_AGE: Duration = Duration::from_secs(1);

/// `system`: information about this node. All methods are idempotent, and all but `invalidate` are cheap.
///
/// | method | answers |
/// |---|---|
/// | `info`, `get_system_info` | `OS`, `HOST`, `CORES`, `MEMORY` (bytes), `VERSION` of mutirão, `PID` |
/// | `health`, `health_check` | `STATUS` `ok`, `UPTIME_MS` |
/// | `metrics`, `get_system_metrics` | `UPTIME_MS`; `RUNS`, `RUNS_OK`, `RUNS_FAILED`, `RUNNING`; `MEMORY`, `MEMORY_USED` (bytes); `CACHE_MEMORY_HITS`, `CACHE_REDIS_HITS`, `CACHE_MISSES`, `CACHE_REDIS_ERRORS` |
/// | `features` | `FEATURES`: `lent-slots`. A master lends slots only of workers that offer this method. |
/// | `echo` | its PARAMS |
/// | `invalidate` | drops cached results, narrowed by PARAMS `service`, `method` and `params`: `REMOVED` from memory; `REDIS` `none`, `done` or `pending` |
pub struct System {
    info: Value,
    memory: Mutex<MemorySample>,
}

struct MemorySample {
    total_and_used: (u64, u64),
    measured: Option<Instant>,
}

impl System {
    /// Reads the constant properties of the machine once.
    pub fn new() -> System {
        let total_and_used = machine_memory();
        let info = json!({
            "OS": sysinfo::System::long_os_version().unwrap_or_else(|_| std::env::consts::OS.to_owned()),
            "HOST": sysinfo::System::host_name().unwrap_or_default(),
            "CORES": std::thread::available_parallelism().map_or(1, |cores| cores.get()),
            "MEMORY": total_and_used.0,
            "VERSION": env!("CARGO_PKG_VERSION"),
            "PID": std::process::id(),
        });
        System { info, memory: Mutex::new(MemorySample { total_and_used, measured: None }) }
    }

    /// Total and used memory, in bytes.
    fn memory(&self) -> (u64, u64) {
        let mut memory = self.memory.lock().expect("no holder of this lock panics");
        if memory.measured.is_none_or(|measured| measured.elapsed() > MAX_SAMPLE_AGE) {
            memory.total_and_used = machine_memory();
            memory.measured = Some(Instant::now());
        }
        memory.total_and_used
    }
}

impl Default for System {
    fn default() -> System {
        System::new()
    }
}

impl Service for System {
    fn offer(&self) -> ServiceOffer {
        let methods = [
            "info",
            "health",
            "metrics",
            "echo",
            "invalidate",
            "get_system_info",
            "get_system_metrics",
            "health_check",
            FEATURES_METHOD,
        ];
        offer("system", &methods, &methods)
    }

    fn call(&self, method: &str, params: &Value, context: &Context) -> Result<Value, Failure> {
        let counts = &context.0.counts;
        let uptime = u64::try_from(counts.started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        match method {
            "echo" => Ok(params.clone()),
            "invalidate" => invalidate(&Json::of(params), context),
            FEATURES_METHOD => Ok(json!({ "FEATURES": ["lent-slots"] })),
            "health" | "health_check" => Ok(json!({ "STATUS": "ok", "UPTIME_MS": uptime })),
            "metrics" | "get_system_metrics" => {
                let (total, used) = self.memory();
                let cache = counts.cache.counts();
                Ok(json!({
                    "UPTIME_MS": uptime,
                    "RUNS": counts.started.load(Ordering::Relaxed),
                    "RUNS_OK": counts.ok.load(Ordering::Relaxed),
                    "RUNS_FAILED": counts.failed.load(Ordering::Relaxed),
                    "RUNNING": counts.running(),
                    "MEMORY": total,
                    "MEMORY_USED": used,
                    "CACHE_MEMORY_HITS": cache.memory_hits,
                    "CACHE_REDIS_HITS": cache.redis_hits,
                    "CACHE_MISSES": cache.misses,
                    "CACHE_REDIS_ERRORS": cache.redis_errors,
                }))
            }
            _ => Ok(self.info.clone()),
        }
    }

    fn call_json(&self, method: &str, params: &Json, context: &Context) -> Result<Json, Failure> {
        match method {
            "echo" => Ok(params.clone()),
            "invalidate" => invalidate(params, context).map(|result| Json::of(&result)),
            _ => call_with_values(self, method, params, context),
        }
    }

    fn is_cheap(&self, method: &str) -> bool {
        method != "invalidate"
    }
}

fn invalidate(params: &Json, context: &Context) -> Result<Value, Failure> {
    let filter = CacheFilter::read(params).map_err(|error| Failure::refused(error + "; nothing was invalidated"))?;
    let (removed, confirmed) = context.0.counts.cache.invalidate(&filter);
    let redis = confirmed.map_or("none", |confirmed| if confirmed() { "done" } else { "pending" });
    Ok(json!({ "REMOVED": removed, "REDIS": redis }))
}
