/* Extensions written in Rust, such as cryptography, need this library, which Wine 8 lacks. */

/* This is RtlGenRandom. */
unsigned char SystemFunction036(void *buffer, unsigned long size);

__declspec(dllexport) int ProcessPrng(void *buffer, unsigned long long size) {
    return SystemFunction036(buffer, (unsigned long)size);
}

int DllMainCRTStartup(void *module, unsigned long reason, void *reserved) { return 1; }
