//! The library's memory allocator. The host program keeps its own `malloc`, and no memory passes from one to the other.

/// Messages are allocated in one thread and freed in another, for which glibc's allocator takes locks. mimalloc
/// registers handlers for `fork`, so a child process can use it.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The loader runs this constructor before that of mimalloc, whose priority is 101.
#[cfg(target_os = "linux")]
#[used]
#[unsafe(link_section = ".init_array.00100")]
static CONSTRUCTOR: extern "C" fn() = start_allocator;

/// Starts mimalloc, which disables transparent huge pages for the whole process, and restores the host's setting.
#[cfg(target_os = "linux")]
extern "C" fn start_allocator() {
    let were_disabled = rustix::thread::transparent_huge_pages_are_disabled();
    drop(std::hint::black_box(Box::new(0_u8)));
    if were_disabled == Ok(false) {
        rustix::thread::disable_transparent_huge_pages(false).ok();
    }
}
