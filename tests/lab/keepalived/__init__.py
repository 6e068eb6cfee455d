# SPDX-License-Identifier: Apache-2.0
"""farmd beside Debian's keepalived: the table (`scenarios`, `lvs`), and what runs it (`running`, `director`)."""
