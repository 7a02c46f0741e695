"""The two CRCs that Redis' formats use. The compiled core's tables are generated from these.

Each function takes the data and, optionally, the checksum of all preceding data.
"""

from typing import Final

from crcmod import mkCrcFun

#: CRC-16/XMODEM, which maps keys to hash slots.
crc16: Final = mkCrcFun(0x1_1021, initCrc=0, rev=False, xorOut=0)
#: The reflected CRC-64 with the Jones polynomial, which ends snapshots and DUMP payloads.
crc64: Final = mkCrcFun(0x1_AD93_D235_94C9_35A9, initCrc=0, rev=True, xorOut=0)
