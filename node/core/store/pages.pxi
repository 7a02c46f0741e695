"""A slab allocator for keys and collections.

Memory is divided into 64 KB pages, and each page is split into chunks of a single size class.

`malloc` never moves allocations, so its heap fragments and grows when small values are replaced by
large ones. In this allocator, once a size class has a page's worth of free chunks, its sparsest
pages are marked and `defrag.pxi` moves their chunks to other pages. An empty page can be reused for
any size class or returned to the operating system.

All nodes in a process share the pages, protected by the GIL. The pages occupy one contiguous
address range, so chunks don't need a header. Allocations larger than a page use `malloc`, and so
do smaller ones if the operating system grants no more pages.
"""

from .store.pages import PageStats

cdef extern from "system.h":
    size_t system_page_bytes()
    size_t physical_bytes()
    size_t address_limit()
    void *reserve_range(size_t size)
    void *map_range(size_t size)
    void unmap_range(void *at, size_t size)
    bint commit_range(void *at, size_t size)
    void decommit_range(void *at, size_t size)
    void discard(void *at, size_t size)
    void avoid_huge_pages(void *at, size_t size)

cdef extern from *:
    """
    static int can_allocate(size_t size) {
        void *volatile at = malloc(size);  /* or the compiler would assume that it succeeds */
        int is_granted = at != NULL;
        free(at);
        return is_granted;
    }

    #ifdef __SANITIZE_ADDRESS__
    #include <sanitizer/asan_interface.h>
    #define GUARD_BYTES 16
    #define forbid ASAN_POISON_MEMORY_REGION
    #define permit ASAN_UNPOISON_MEMORY_REGION
    static size_t permitted(char *at, size_t most) {
        char *end = __asan_region_is_poisoned(at, most);
        return end ? end - at : most;
    }
    /* A freed chunk is not used again at once, so that a late access is noticed. */
    static void *quarantined(void *at, size_t size) {
        static void *chunks[256];
        static unsigned char next;
        void *oldest = chunks[next];
        (void)*(volatile char *)at;  /* This fails if it was freed before. */
        forbid(at, size);
        chunks[next++] = at;
        return oldest;
    }
    #else
    #define GUARD_BYTES 0
    #define forbid(at, size)
    #define permit(at, size)
    #define permitted(at, most) (most)
    #define quarantined(at, size) (at)
    #endif
    """
    enum: GUARD_BYTES
    bint can_allocate(size_t size)
    void forbid(void *at, size_t size)
    void permit(void *at, size_t size)
    size_t permitted(void *at, size_t most)
    void *quarantined(void *at, size_t size)
    int leading_zeros "__builtin_clzll" (uint64_t word64)

cdef enum:
    PAGE_BITS = 16
    PAGE_BYTES = 65536
    # Size classes are 16 bytes apart up to 512 bytes. Above that, there are 16 per power of two.
    SIZE_CLASS_COUNT = 144
    # Residency is tracked in 4 KB units. A size class never touches the units that it can't use.
    UNIT_BITS = 12
    UNITS = 16
    # The number of pages requested from the operating system at a time.
    GROWTH_PAGES = 64
    # This many additional pages must remain available for Python and the running command.
    RESERVE_PAGES = 256
    # Page flags. MARKED: the page should be emptied. HAS_OBJECT_REFS: some of its entries may
    # reference collections.
    MARKED = 1
    HAS_OBJECT_REFS = 2

cdef struct Page:
    # The linked list of freed chunks, and the address of the first chunk that was never used.
    void *free_list
    char *next_unused
    Page *next
    Page *previous
    uint16_t used
    # The index of the page's size class, and the number of units that may be resident.
    uint8_t size, units

cdef struct SizeClass:
    # The list of unmarked pages that have free chunks.
    Page *open
    uint32_t bytes, chunks_per_page, units
    # The number of open pages, of free chunks in them, and of live chunks in marked pages.
    int64_t open_count, free_count, chunks_to_move

cdef struct Heap:
    char *base
    size_t capacity
    Page *pages
    uint8_t *flags
    # The number of pages ever used, and the number granted by the operating system.
    size_t used_page_count, granted
    # Lists of empty pages, indexed by resident units. Pages at index 0 have been returned to the
    # operating system.
    Page *spares[UNITS + 1]
    # Total bytes in live chunks, in non-empty pages, in marked pages and in empty pages.
    int64_t live, held, marked, spare
    # Cumulative counts of pages marked, bytes moved and chunks moved.
    int64_t marks, moved, moves
    # The number of empty pages, and whether the operating system has refused to grant more.
    size_t empty
    bint is_out_of_memory
    # Bytes received since the reserve was last checked.
    size_t unchecked

cdef Heap HEAP
cdef SizeClass SIZE_CLASSES[SIZE_CLASS_COUNT]


cdef inline size_t size_class_index(size_t size) noexcept:
    """Return the index of the smallest size class that fits `size` (1 to `PAGE_BYTES`)."""
    cdef int bits
    if size <= 512:
        return (size - 1) >> 4
    bits = 63 - leading_zeros(size - 1)
    return 16 * (bits - 8) + ((size - 1) >> (bits - 4))


cdef inline size_t allocation_size(size_t size) noexcept:
    """Return the usable size of an allocation of `size` bytes, after rounding up."""
    if size <= 512 or size > PAGE_BYTES:
        return (size + 15) & ~<size_t>15
    return SIZE_CLASSES[size_class_index(size)].bytes


cdef int reserve_addresses() except -1:
    """Reserve address space for the pages without committing any memory.

    Under `ulimit -v`, half of the address space is left for Python.
    """
    cdef size_t system_page = system_page_bytes()
    cdef size_t size
    cdef size_t count
    cdef SizeClass *each
    cdef void *at = NULL
    for size in range(16, PAGE_BYTES + 1, 16):
        each = &SIZE_CLASSES[size_class_index(size)]
        each.bytes = size
        each.chunks_per_page = PAGE_BYTES // size
        each.units = ((each.chunks_per_page * size - 1 | system_page - 1) + 1) >> UNIT_BITS
    # Reserve more than the physical memory: a page may be barely half used, and there may be swap.
    count = min(4 * physical_bytes(), address_limit() // 2) >> PAGE_BITS
    while count:
        at = reserve_range(count << PAGE_BITS)
        if at != NULL:
            break
        count //= 2
    # Windows charges for committed memory even if it's never touched, so the pages' descriptors are
    # committed along with the pages.
    HEAP.pages = <Page *>reserve_range(count * sizeof(Page))
    HEAP.flags = <uint8_t *>map_range(count)
    if at == NULL or HEAP.pages == NULL or HEAP.flags == NULL:
        raise MemoryError("the system grants no addresses for the keys")
    HEAP.base = <char *>at
    HEAP.capacity = count << PAGE_BITS
    # A huge page would stay resident as long as any part of it is used.
    avoid_huge_pages(HEAP.base, HEAP.capacity)
    return 0


reserve_addresses()


# --- pages ----------------------------------------------------------------------------------------


cdef inline bint is_in_page(const void *at) noexcept:
    return <size_t>at - <size_t>HEAP.base < HEAP.capacity


cdef inline size_t page_number(const void *at) noexcept:
    return (<size_t>at - <size_t>HEAP.base) >> PAGE_BITS


cdef inline char *start_of(Page *page) noexcept:
    return HEAP.base + (<size_t>(page - HEAP.pages) << PAGE_BITS)


cdef inline int flags_at(const void *at) noexcept:
    """Return the flags of a chunk's page. Memory outside the pages may reference objects."""
    return HEAP.flags[page_number(at)] if is_in_page(at) else HAS_OBJECT_REFS


cdef inline void mark_page_has_objects(const void *at) noexcept:
    if is_in_page(at):
        HEAP.flags[page_number(at)] |= HAS_OBJECT_REFS


cdef void open_page(SizeClass *size, Page *page) noexcept:
    page.next = size.open
    page.previous = NULL
    if size.open != NULL:
        size.open.previous = page
    size.open = page
    size.open_count += 1


cdef void close_page(SizeClass *size, Page *page) noexcept:
    if page.previous == NULL:
        size.open = page.next
    else:
        page.previous.next = page.next
    if page.next != NULL:
        page.next.previous = page.previous
    size.open_count -= 1


cdef void add_spare(Page *page) noexcept:
    page.next = HEAP.spares[page.units]
    HEAP.spares[page.units] = page
    HEAP.spare += page.units << UNIT_BITS
    HEAP.empty += 1


cdef Page *take_spare(int units) noexcept:
    """Take the empty page whose resident size is closest to `units`, or return NULL."""
    cdef int distance, found
    cdef Page *page
    for distance in range(2 * UNITS + 1):
        found = units + (-(distance + 1) // 2 if distance & 1 else distance // 2)
        if 0 <= found <= UNITS and HEAP.spares[found] != NULL:
            page = HEAP.spares[found]
            HEAP.spares[found] = page.next
            HEAP.spare -= found << UNIT_BITS
            HEAP.empty -= 1
            return page
    return NULL


cdef bint grant_pages(size_t count, size_t reserve) noexcept:
    """Request `count` more pages. Fail unless another `reserve` pages are also available."""
    cdef char *at = HEAP.base + (HEAP.granted << PAGE_BITS)
    if ((HEAP.granted + count + reserve) << PAGE_BITS > HEAP.capacity
            or not commit_range(HEAP.pages, (HEAP.granted + count) * sizeof(Page))
            or not commit_range(at, (count + reserve) << PAGE_BITS)):
        HEAP.is_out_of_memory = True
        return False
    decommit_range(at + (count << PAGE_BITS), reserve << PAGE_BITS)
    forbid(at, count << PAGE_BITS)
    HEAP.granted += count
    return True


cpdef bint can_get_memory(size_t size) noexcept:
    cdef void *at = map_range(size)
    if at != NULL:
        unmap_range(at, size)
        return True
    # Use malloc only as a fallback: once glibc has unmapped such a block, it retains more free
    # memory.
    return can_allocate(size)


cdef bint has_reserve() noexcept:
    """Return whether memory is available outside the pages, for large values and objects."""
    return can_get_memory((RESERVE_PAGES // 2) << PAGE_BITS)


cpdef void check_reserve_after_input(size_t size) noexcept:
    """Count received bytes, and periodically check that the reserve is still available.

    Client input may be stored outside the pages, where it could otherwise exhaust the reserve.
    """
    HEAP.unchecked += size
    if HEAP.unchecked > (RESERVE_PAGES // 8) << PAGE_BITS:
        HEAP.unchecked = 0
        HEAP.is_out_of_memory |= not has_reserve()


cdef Page *add_page(SizeClass *size) noexcept:
    """Add an empty page to a size class. Return NULL if out of memory."""
    cdef Page *page = take_spare(size.units)
    if page == NULL:
        if not (HEAP.used_page_count < HEAP.granted or grant_pages(GROWTH_PAGES, RESERVE_PAGES)
                or grant_pages(1, 0)):
            return NULL
        page = &HEAP.pages[HEAP.used_page_count]
        HEAP.used_page_count += 1
    if page.units > size.units:
        discard(start_of(page) + (size.units << UNIT_BITS), (page.units - size.units) << UNIT_BITS)
    page.next_unused = start_of(page)
    page.free_list = NULL
    page.size = size - SIZE_CLASSES
    page.units = size.units
    open_page(size, page)
    size.free_count += size.chunks_per_page
    HEAP.held += size.units << UNIT_BITS
    return page


# --- chunks ---------------------------------------------------------------------------------------


cdef inline void *take_chunk(SizeClass *size) noexcept:
    cdef Page *page = size.open
    cdef void *at
    if page == NULL:
        page = add_page(size)
        if page == NULL:
            return NULL
    at = page.free_list
    if at == NULL:
        at = page.next_unused
        page.next_unused += size.bytes
    else:
        permit(at, sizeof(void *))
        page.free_list = (<void **>at)[0]
        forbid(at, sizeof(void *))
    page.used += 1
    size.free_count -= 1
    HEAP.live += size.bytes
    if page.used == size.chunks_per_page:
        close_page(size, page)
    return at


cdef void *allocate(size_t size) noexcept:
    """Allocate `size` bytes, like `malloc`."""
    cdef void *at
    if size + GUARD_BYTES > PAGE_BYTES:
        return malloc(allocation_size(size))
    at = take_chunk(&SIZE_CLASSES[size_class_index(max(size, 1) + GUARD_BYTES)])
    if at == NULL:
        return malloc(allocation_size(max(size, 1)))
    permit(at, max(size, 1))
    return at


cdef void *allocate_zeros(size_t size) noexcept:
    cdef void *at
    if size > PAGE_BYTES:
        return calloc(1, allocation_size(size))
    at = allocate(size)
    return NULL if at == NULL else memset(at, 0, size)


cdef inline SizeClass *size_class_at(const void *at) noexcept:
    return &SIZE_CLASSES[HEAP.pages[page_number(at)].size]


cdef void deallocate(void *at) noexcept:
    """Free an allocation, like `free`."""
    cdef Page *page
    cdef SizeClass *size
    cdef size_t number
    if not is_in_page(at):
        free(at)
        return
    at = quarantined(at, size_class_at(at).bytes)
    if at == NULL:
        return
    number = page_number(at)
    page = &HEAP.pages[number]
    size = &SIZE_CLASSES[page.size]
    permit(at, sizeof(void *))
    (<void **>at)[0] = page.free_list
    forbid(at, sizeof(void *))
    page.free_list = at
    HEAP.live -= size.bytes
    if HEAP.flags[number] & MARKED:
        size.chunks_to_move -= 1
    else:
        size.free_count += 1
        if page.used == size.chunks_per_page:
            open_page(size, page)
    page.used -= 1
    if not page.used:
        if HEAP.flags[number] & MARKED:
            HEAP.marked -= page.units << UNIT_BITS
        else:
            size.free_count -= size.chunks_per_page
            close_page(size, page)
        HEAP.flags[number] = 0
        HEAP.held -= page.units << UNIT_BITS
        add_spare(page)


cdef void *reallocate(void *at, size_t size) noexcept:
    """Resize an allocation, like `realloc`. `size` must not be 0."""
    cdef size_t before = size
    cdef void *other
    if is_in_page(at):
        before = permitted(at, size_class_at(at).bytes)
        if before == allocation_size(size) and not GUARD_BYTES:
            return at
    elif size + GUARD_BYTES > PAGE_BYTES:
        return realloc(at, allocation_size(size))
    elif at != NULL:
        # The old size is unknown, and may be smaller than the new one.
        at = realloc(at, allocation_size(size))
        if at == NULL:
            return NULL
        other = allocate(size)
        if other == NULL:
            return at
        memcpy(other, at, size)
        free(at)
        return other
    other = allocate(size)
    if other != NULL and at != NULL:
        memcpy(other, at, min(before, size))
        deallocate(at)
    return other


# --- Python interface; see `pages.py` -------------------------------------------------------------


def page_stats():
    cdef int64_t reclaimable = 0
    cdef int64_t wasted = HEAP.held - HEAP.marked - HEAP.live
    cdef int64_t pages
    cdef SizeClass *size
    cdef int number
    for number in range(SIZE_CLASS_COUNT):
        size = &SIZE_CLASSES[number]
        if size.free_count >= size.chunks_to_move:
            pages = (size.free_count - size.chunks_to_move) // size.chunks_per_page
            reclaimable += pages * size.units << UNIT_BITS
        else:
            pages = -((size.chunks_to_move - size.free_count
                + size.chunks_per_page - 1) // size.chunks_per_page)
        wasted -= pages * (size.units << UNIT_BITS)
    return PageStats(
        HEAP.live, HEAP.held, wasted, reclaimable, HEAP.marked, HEAP.spare, HEAP.marks, HEAP.moved,
        HEAP.moves)


def mark_pages_for_defrag(size_t start, size_t count):
    cdef size_t number
    cdef size_t stop = min(start + count, HEAP.used_page_count)
    cdef Page *page
    cdef SizeClass *size
    cdef int64_t free_count
    cdef bint fits_in_other_pages, is_sparse
    for number in range(start, stop):
        page = &HEAP.pages[number]
        size = &SIZE_CLASSES[page.size]
        free_count = size.chunks_per_page - page.used
        if not page.used or not free_count or HEAP.flags[number] & MARKED:
            continue
        fits_in_other_pages = size.free_count - size.chunks_to_move >= size.chunks_per_page
        is_sparse = free_count >= page.used or free_count * size.open_count >= size.free_count
        if fits_in_other_pages and is_sparse:
            close_page(size, page)
            size.free_count -= free_count
            size.chunks_to_move += page.used
            HEAP.flags[number] |= MARKED
            HEAP.marked += page.units << UNIT_BITS
            HEAP.marks += 1
    return stop if stop < HEAP.used_page_count else 0


def can_allocate_pages():
    # Memory that was freed in the middle of the C library's heap can't be granted as pages, but
    # `allocate` can still use it.
    if HEAP.is_out_of_memory and has_reserve() and (
            HEAP.empty >= GROWTH_PAGES or grant_pages(GROWTH_PAGES, RESERVE_PAGES)
            or can_allocate((GROWTH_PAGES + RESERVE_PAGES) << PAGE_BITS)):
        HEAP.is_out_of_memory = False
    return not HEAP.is_out_of_memory


def release_empty_page():
    cdef Page *page = take_spare(UNITS) if HEAP.spare else NULL
    if page == NULL:
        return False
    discard(start_of(page), page.units << UNIT_BITS)
    page.units = 0
    add_spare(page)
    return True
