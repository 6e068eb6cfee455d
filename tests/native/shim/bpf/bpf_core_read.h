// SPDX-License-Identifier: Apache-2.0
// Stands in for libbpf's header of this name. The process plays a kernel that cannot pull headers in.
// buffer.
#ifndef NATIVE_BPF_CORE_READ_H
#define NATIVE_BPF_CORE_READ_H

#define bpf_core_enum_value_exists(type, value) 0

#endif
