//! Walks the stack of an interrupted thread, inside a signal handler.
//!
//! Invariant: unwinding neither allocates, nor locks, nor reads outside the thread's stack. A
//! missing or wrong unwind table therefore yields a wrong stack, but never a crash.

use std::ops::Range;

use framehop::{CacheNative, Module, MustNotAllocateDuringUnwind, UnwindRegsNative, UnwinderNative};

use crate::images::Mapping;

/// A function may keep data this many bytes below the stack pointer (System V ABI for x86-64).
const RED_ZONE_BYTES: u64 = 128;

/// One thread's cache of unwind rules.
pub(crate) type UnwindCache = CacheNative<MustNotAllocateDuringUnwind>;

/// The unwind tables and the possible locations of stacks, as of the start of a profile.
pub(crate) struct StackWalker {
    unwinder: UnwinderNative<Vec<u8>>,
    /// The writable mappings, ordered by address.
    writable: Vec<Range<u64>>,
}

impl StackWalker {
    pub(crate) fn new(mappings: &[Mapping], modules: impl Iterator<Item = Module<Vec<u8>>>) -> Self {
        let mut unwinder = UnwinderNative::new();
        modules.for_each(|module| unwinder.add_module(module));
        let writable = mappings.iter().filter(|it| it.is_writable).map(|it| it.addresses.clone()).collect();
        Self { unwinder, writable }
    }

    /// Calls `visit` with an address in each function on the stack, innermost first, until it
    /// returns false.
    ///
    /// # Safety
    /// `context` must be the state at which a signal has interrupted the calling thread, and that
    /// thread must have existed when the mappings were read.
    pub(crate) unsafe fn walk(
        &self,
        context: &libc::ucontext_t,
        cache: &mut UnwindCache,
        mut visit: impl FnMut(u64) -> bool,
    ) {
        let (pc, registers) = registers(context);
        let stack = self.stack_above(registers.sp());
        let mut read = |address: u64| {
            if !address.is_multiple_of(8) || !stack.contains(&address) {
                return Err(());
            }
            // SAFETY: the aligned word is in the stack of the calling thread, which stays mapped
            // while the thread runs.
            Ok(unsafe { std::ptr::with_exposed_provenance::<u64>(address as usize).read_volatile() })
        };
        let mut frames = self.unwinder.iter_frames(pc, registers, cache, &mut read);
        while let Ok(Some(frame)) = frames.next()
            && visit(frame.address_for_lookup())
        {}
    }

    /// The part of the calling thread's stack that is in use; empty if it is unknown.
    fn stack_above(&self, sp: u64) -> Range<u64> {
        let mapping = self.writable.get(self.writable.partition_point(|mapping| mapping.end <= sp));
        let Some(mapping) = mapping.filter(|mapping| mapping.contains(&sp)) else { return 0..0 };
        // The kernel may have merged the stack with the next mapping, which may be gone by now. The
        // C library keeps a thread's control block at the top of its stack, which marks the end.
        // SAFETY: the call has no preconditions, and is async-signal-safe.
        let control_block = unsafe { libc::pthread_self() } as usize as u64;
        let end = if (sp..mapping.end).contains(&control_block) { control_block } else { mapping.end };
        sp.saturating_sub(RED_ZONE_BYTES).max(mapping.start)..end
    }
}

#[cfg(target_arch = "x86_64")]
fn registers(context: &libc::ucontext_t) -> (u64, UnwindRegsNative) {
    let register = |number: libc::c_int| context.uc_mcontext.gregs[number as usize] as u64;
    let pc = register(libc::REG_RIP);
    (pc, UnwindRegsNative::new(pc, register(libc::REG_RSP), register(libc::REG_RBP)))
}

#[cfg(target_arch = "aarch64")]
fn registers(context: &libc::ucontext_t) -> (u64, UnwindRegsNative) {
    let machine = &context.uc_mcontext;
    // Pointer authentication stores a signature above the 48 bits of a return address.
    let mask = framehop::aarch64::PtrAuthMask(u64::MAX >> 16);
    let (link, frame) = (machine.regs[30], machine.regs[29]);
    (machine.pc, UnwindRegsNative::new_with_ptr_auth_mask(mask, link, machine.sp, frame))
}
