//! Loads SPDK's shared libraries and initializes its environment.
//!
//! The declarations follow spdk/env.h and spdk/nvme.h. Most of SPDK's types are opaque here. Of the
//! option structures, only the leading fields are declared: SPDK extends them at the end, and their
//! layout is the same from 24.05 to 26.05.

use std::{
    ffi::{CString, c_char, c_int, c_void},
    sync::{Mutex, OnceLock},
};

use libloading::os::unix::{Library, RTLD_GLOBAL, RTLD_LAZY};

use super::{lock, transport_id::NQN_BYTES_MAX};
use crate::NvmeError;

/// The libraries in load order. SPDK's libraries are not linked to OpenSSL, DPDK, an environment or
/// a socket implementation: they expect the application to provide these.
const LIBRARIES: [&str; 7] = [
    "libspdk_log.so",
    "libssl.so",
    "librte_bus_pci.so",
    "librte_mempool.so",
    "libspdk_env_dpdk.so",
    "libspdk_sock_posix.so",
    "libspdk_nvme.so",
];
/// Size of SPDK's heap without huge pages, in MiB. It holds only the queues' own structures.
const TCP_HEAP_MIB: c_int = 512;
/// `SPDK_LOG_DISABLED`.
const LOG_DISABLED: c_int = -1;
/// `SPDK_LOG_ERROR`.
const LOG_ERROR: c_int = 0;
/// `SPDK_LOG_NOTICE`.
const LOG_NOTICE: c_int = 2;

/// A pointer to one of SPDK's opaque types.
pub(super) type Opaque = *mut c_void;
/// `struct spdk_nvme_cmd`: a submission queue entry.
pub(super) type SubmissionEntry = [u32; 16];
/// `spdk_nvme_cmd_cb`, which receives its argument and a completion queue entry.
pub(super) type OnCompletion = unsafe extern "C" fn(Opaque, *const [u32; 4]);
/// `spdk_nvme_timeout_cb`, which receives its argument, the controller, the queue pair and the
/// command id.
pub(super) type OnTimeout = unsafe extern "C" fn(Opaque, Opaque, Opaque, u16);

/// `struct spdk_env_opts`.
#[repr(C)]
struct EnvOptions {
    name: *const c_char,
    core_mask: *const c_char,
    lcore_map: *const c_char,
    shm_id: c_int,
    mem_channel: c_int,
    main_core: c_int,
    mem_size: c_int,
    no_pci: bool,
    hugepage_single_segments: bool,
    unlink_hugepage: bool,
    no_huge: bool,
    /// The fields from `num_pci_addr` to `base_virtaddr`.
    unused: [u64; 6],
    env_context: *const c_char,
    vf_token: *const c_char,
    /// Read from 24.09 on.
    opts_size: usize,
    later_fields: [u64; 64],
}

/// `struct spdk_nvme_ctrlr_opts`.
#[repr(C, align(8))]
pub(super) struct ControllerOptions {
    /// The fields from `num_io_queues` to `io_queue_size`.
    unused: [u8; 28],
    pub(super) hostnqn: [u8; NQN_BYTES_MAX + 1],
    later_fields: [u8; 3844],
}

macro_rules! functions {
    ($(fn $name:ident($($argument:ty),*) $(-> $result:ty)?;)*) => {
        /// The functions of SPDK and DPDK that this crate calls.
        pub(super) struct Api {
            $(pub(super) $name: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*
        }

        impl Api {
            fn resolve() -> Result<Self, libloading::Error> {
                let global = Library::this();
                Ok(Self {
                    // SAFETY: the type is that of the function's declaration, and the libraries are
                    // never unloaded.
                    $($name: *unsafe { global.get(concat!(stringify!($name), "\0").as_bytes()) }?,)*
                })
            }
        }
    };
}

functions! {
    fn rte_eal_iova_mode() -> c_int;
    fn spdk_log_set_print_level(c_int);
    fn spdk_log_set_level(c_int);
    fn spdk_env_opts_init(Opaque);
    fn spdk_env_init(Opaque) -> c_int;
    fn spdk_iommu_is_enabled() -> bool;
    fn spdk_mem_register(*mut u8, usize) -> c_int;
    fn spdk_dma_malloc(usize, usize, *mut u64) -> *mut u8;
    fn spdk_dma_free(*mut u8);
    fn spdk_pci_device_cfg_read16(Opaque, *mut u16, u32) -> c_int;
    fn spdk_pci_device_cfg_write16(Opaque, u16, u32) -> c_int;
    fn spdk_nvme_transport_id_parse(Opaque, *const c_char) -> c_int;
    fn spdk_nvme_ctrlr_get_default_ctrlr_opts(*mut ControllerOptions, usize);
    fn spdk_nvme_connect(Opaque, *const ControllerOptions, usize) -> Opaque;
    fn spdk_nvme_detach(Opaque) -> c_int;
    fn spdk_nvme_ctrlr_disconnect(Opaque) -> c_int;
    fn spdk_nvme_ctrlr_reconnect_async(Opaque);
    fn spdk_nvme_ctrlr_reconnect_poll_async(Opaque) -> c_int;
    fn spdk_nvme_ctrlr_fail(Opaque);
    fn spdk_nvme_ctrlr_get_pci_device(Opaque) -> Opaque;
    fn spdk_nvme_ctrlr_get_regs_csts(Opaque) -> u32;
    fn spdk_nvme_ctrlr_get_max_xfer_size(Opaque) -> u32;
    fn spdk_nvme_ctrlr_get_first_active_ns(Opaque) -> u32;
    fn spdk_nvme_ctrlr_is_active_ns(Opaque, u32) -> bool;
    fn spdk_nvme_ctrlr_register_timeout_callback(Opaque, u64, u64, OnTimeout, Opaque);
    fn spdk_nvme_ctrlr_process_admin_completions(Opaque) -> i32;
    fn spdk_nvme_ctrlr_cmd_admin_raw(Opaque, *mut SubmissionEntry, *mut u8, u32, OnCompletion, Opaque) -> c_int;
    fn spdk_nvme_ctrlr_cmd_io_raw(Opaque, Opaque, *mut SubmissionEntry, *mut u8, u32, OnCompletion, Opaque) -> c_int;
    fn spdk_nvme_ctrlr_alloc_io_qpair(Opaque, Opaque, usize) -> Opaque;
    fn spdk_nvme_ctrlr_free_io_qpair(Opaque) -> c_int;
    fn spdk_nvme_qpair_process_completions(Opaque, u32) -> i32;
}

/// The kinds of device that an initialized environment supports.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Environment {
    TcpOnly,
    HugePages,
    Failed,
}

/// Checks that SPDK's libraries can be loaded.
///
/// # Errors
/// [`NvmeError::SpdkMissing`].
pub fn check_installed() -> Result<(), NvmeError> {
    Api::load().map(drop)
}

impl Api {
    fn load() -> Result<&'static Self, NvmeError> {
        static API: OnceLock<Result<Api, String>> = OnceLock::new();
        let load = || {
            for name in LIBRARIES {
                // SAFETY: the libraries' constructors only register drivers and log flags.
                std::mem::forget(unsafe { Library::open(Some(name), RTLD_LAZY | RTLD_GLOBAL) }?);
            }
            Self::resolve()
        };
        let loaded = API.get_or_init(|| load().map_err(|error| error.to_string()));
        loaded.as_ref().map_err(|reason| NvmeError::SpdkMissing(reason.clone()))
    }

    /// Loads SPDK, and initializes its environment on the first call. NVMe/TCP needs neither huge
    /// pages nor privileges.
    pub(super) fn start(is_tcp: bool) -> Result<&'static Self, NvmeError> {
        static ENVIRONMENT: Mutex<Option<Environment>> = Mutex::new(None);
        let api = Self::load()?;
        // DPDK pins the thread that initializes it, so a temporary thread does that.
        let initialize =
            || std::thread::spawn(move || api.with_errors_printed(|| api.initialize(is_tcp))).join();
        match *lock(&ENVIRONMENT).get_or_insert_with(|| initialize().unwrap_or(Environment::Failed)) {
            Environment::Failed => Err(NvmeError::SpdkEnvironment),
            Environment::TcpOnly if !is_tcp => Err(NvmeError::SpdkTcpOnly),
            _ => Ok(api),
        }
    }

    /// Runs `attach` while SPDK prints its errors, which say why a controller cannot be attached.
    /// Otherwise SPDK is silent unless the log level is debug, because it prints several lines for
    /// every failed command.
    pub(super) fn with_errors_printed<T>(&self, attach: impl FnOnce() -> T) -> T {
        let is_debug = tracing::enabled!(tracing::Level::DEBUG);
        // SAFETY: the call only stores the level.
        let set =
            |level| unsafe { (self.spdk_log_set_print_level)(if is_debug { LOG_NOTICE } else { level }) };
        set(LOG_ERROR);
        let result = attach();
        set(LOG_DISABLED);
        result
    }

    fn initialize(&self, is_tcp: bool) -> Environment {
        // SAFETY: the call has no arguments.
        let cpu = unsafe { libc::sched_getcpu() };
        let lcore_map = CString::new(format!("0@{cpu}")).expect("digits contain no NUL");
        // SAFETY: all zeros is a valid `EnvOptions`, which is larger than SPDK's structure. The
        // strings outlive the calls, and `start` makes these calls once per process.
        let result = unsafe {
            (self.spdk_log_set_level)(LOG_DISABLED);
            let mut options = EnvOptions { opts_size: size_of::<EnvOptions>(), ..std::mem::zeroed() };
            (self.spdk_env_opts_init)((&raw mut options).cast());
            options.name = c"stria".as_ptr();
            (options.core_mask, options.lcore_map) = (std::ptr::null(), lcore_map.as_ptr());
            options.env_context = c"--log-level=lib.eal:error".as_ptr();
            if is_tcp {
                (options.no_pci, options.no_huge, options.mem_size) = (true, true, TCP_HEAP_MIB);
            }
            (self.spdk_env_init)((&raw mut options).cast())
        };
        match result {
            0 if is_tcp => Environment::TcpOnly,
            0 => Environment::HugePages,
            _ => Environment::Failed,
        }
    }
}
