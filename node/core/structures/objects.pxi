"""Allocate collection objects from the slab allocator.

On the Python heap, a few surviving lists out of many would keep the whole heap resident. In a page,
an object can be moved like any other chunk, provided that only its entry references it.

Cython has no syntax for a custom allocator, so this module intercepts class creation and installs
one for classes whose names end in "Value". These classes can't use the garbage collector, because
its lists would hold their addresses.
"""

cdef extern from *:
    """
    static void *(*allocate_object)(size_t);
    static struct { PyObject *type; int size; } paged_types[8];

    static PyObject *new_in_page(PyTypeObject *type, Py_ssize_t items) {
        int index = 0;
        PyObject *object;
        while (paged_types[index].type != (PyObject *)type) index++;
        object = allocate_object(paged_types[index].size);
        return object == NULL ? PyErr_NoMemory() : PyObject_Init(object, type);
    }

    static void (*deallocate_object)(void *);
    static void free_in_page(void *object) { deallocate_object(object); }

    static PyObject *make_type(PyObject *module, PyType_Spec *spec, PyObject *bases) {
        static int count;
        PyType_Slot slots[64] = {{Py_tp_alloc, new_in_page}, {Py_tp_free, free_in_page}};
        PyType_Spec paged = *spec;
        int index;
        if (strcmp(spec->name + strlen(spec->name) - 5, "Value")
                || spec->flags & Py_TPFLAGS_HAVE_GC || count == 8)
            return PyType_FromModuleAndSpec(module, spec, bases);
        for (index = 0; index < 61 && spec->slots[index].slot; index++)
            slots[2 + index] = spec->slots[index];
        paged.slots = slots;
        paged_types[count].size = spec->basicsize;
        return paged_types[count++].type = PyType_FromModuleAndSpec(module, &paged, bases);
    }
    #define PyType_FromModuleAndSpec make_type
    """
    void *(*allocate_object)(size_t size) noexcept
    void (*deallocate_object)(void *at) noexcept

allocate_object = allocate_zeros
deallocate_object = deallocate
