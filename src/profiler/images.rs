//! The executable and the shared libraries that this process has loaded: their addresses, unwind
//! tables and function names.
//!
//! Only the needed sections are read from the files. Debug information is never read, so inlined
//! functions count as part of their callers.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    ops::Range,
    path::{Path, PathBuf},
};

use framehop::{ExplicitModuleSectionInfo, Module};
use object::{Object, ObjectSection, ObjectSymbol, ReadCache, SymbolKind};

/// The running executable. This path works even if an upgrade has replaced the file.
const EXECUTABLE: &str = "/proc/self/exe";

/// One line of `/proc/self/maps`.
pub(crate) struct Mapping {
    pub(crate) addresses: Range<u64>,
    pub(crate) is_writable: bool,
    is_executable: bool,
    file_offset: u64,
    path: String,
}

impl Mapping {
    /// Returns the memory mappings of this process, ordered by address.
    pub(crate) fn all() -> io::Result<Vec<Self>> {
        Ok(fs::read_to_string("/proc/self/maps")?.lines().filter_map(Self::parse).collect())
    }

    fn parse(line: &str) -> Option<Self> {
        let hex = |text| u64::from_str_radix(text, 16).ok();
        let mut fields = line.splitn(6, ' ');
        let ((start, end), permissions) = (fields.next()?.split_once('-')?, fields.next()?);
        Some(Self {
            addresses: hex(start)?..hex(end)?,
            is_writable: permissions.starts_with("rw"),
            is_executable: permissions.contains('x'),
            file_offset: hex(fields.next()?)?,
            path: fields.nth(2).unwrap_or_default().trim_start().to_owned(),
        })
    }
}

/// The code of one loaded ELF file.
#[derive(Clone, Debug)]
pub(crate) struct Image {
    pub(crate) addresses: Range<u64>,
    pub(crate) file_offset: u64,
    pub(crate) path: String,
    /// The GNU build id in hex; empty if there is none.
    pub(crate) build_id: String,
    /// The address in this process minus the address in the file.
    bias: u64,
}

impl Image {
    /// Returns the image of a mapping, and its unwind tables if its file can be read. `None` if the
    /// mapping has no code.
    pub(crate) fn load(mapping: &Mapping) -> Option<(Self, Option<Module<Vec<u8>>>)> {
        let mut image = mapping.is_executable.then(|| Self {
            addresses: mapping.addresses.clone(),
            file_offset: mapping.file_offset,
            path: mapping.path.clone(),
            build_id: String::new(),
            bias: 0,
        })?;
        let module = with_elf(&image.file(), |elf| image.read_headers(elf));
        Some((image, module))
    }

    fn file(&self) -> PathBuf {
        let is_executable = fs::read_link(EXECUTABLE).is_ok_and(|path| path == Path::new(&self.path));
        if is_executable { EXECUTABLE.into() } else { self.path.clone().into() }
    }

    fn read_headers(&mut self, elf: &Elf<'_>) -> Option<Module<Vec<u8>>> {
        let text = elf.section_by_name(".text")?;
        let text_start = (self.addresses.start + text.file_range()?.0).checked_sub(self.file_offset)?;
        self.bias = text_start.checked_sub(text.address())?;
        self.build_id = elf.build_id().ok().flatten().map(const_hex::encode).unwrap_or_default();
        let range = |name| elf.section_by_name(name).map(|it| it.address()..it.address() + it.size());
        let data = |name| Some(elf.section_by_name(name)?.data().ok()?.to_vec());
        let sections = ExplicitModuleSectionInfo {
            text_svma: range(".text"),
            got_svma: range(".got"),
            eh_frame_svma: range(".eh_frame"),
            eh_frame: data(".eh_frame"),
            eh_frame_hdr_svma: range(".eh_frame_hdr"),
            eh_frame_hdr: data(".eh_frame_hdr"),
            ..ExplicitModuleSectionInfo::default()
        };
        Some(Module::new(self.path.clone(), self.addresses.clone(), self.bias, sections))
    }

    /// The name for code of this image that has no symbol, such as `[libc.so.6]`.
    pub(crate) fn label(&self) -> String {
        format!("[{}]", self.path.rsplit('/').next().unwrap_or_default().trim_matches(['[', ']']))
    }

    /// Sets the function names of those addresses in `names` that are in this image.
    pub(crate) fn symbolize(&self, names: &mut BTreeMap<u64, String>) {
        names.range_mut(self.addresses.clone()).for_each(|(_, name)| *name = self.label());
        // Distributions install the symbols of internal functions, such as the variants of
        // `memmove`, in a separate file.
        let separate = self.build_id.split_at_checked(2);
        let separate = separate.map(|(head, tail)| format!("/usr/lib/debug/.build-id/{head}/{tail}.debug"));
        for path in separate.map(PathBuf::from).into_iter().chain([self.file()]) {
            with_elf(&path, |elf| {
                self.apply_symbols(elf, names);
                Some(())
            });
        }
    }

    fn apply_symbols(&self, elf: &Elf<'_>, names: &mut BTreeMap<u64, String>) {
        let symbols = elf.symbols().chain(elf.dynamic_symbols());
        for symbol in symbols.filter(|symbol| symbol.kind() == SymbolKind::Text && symbol.is_definition()) {
            let start = symbol.address().saturating_add(self.bias);
            for (_, name) in names.range_mut(start..start.saturating_add(symbol.size())) {
                if let Ok(mangled) = symbol.name() {
                    // The alternate format omits the hash at the end of a Rust symbol.
                    *name = format!("{:#}", rustc_demangle::demangle(mangled));
                }
            }
        }
    }
}

type Elf<'a> = object::File<'a, &'a ReadCache<File>>;

/// Calls `read` with the parsed file; `None` if there is no ELF file at `path`.
#[expect(clippy::disallowed_methods, reason = "never runs on a data core")]
fn with_elf<T>(path: &Path, read: impl FnOnce(&Elf<'_>) -> Option<T>) -> Option<T> {
    // The kernel's own mappings have names such as `[vdso]`, which are not paths.
    let cache = ReadCache::new(path.is_absolute().then(|| File::open(path))?.ok()?);
    read(&object::File::parse(&cache).ok()?)
}
