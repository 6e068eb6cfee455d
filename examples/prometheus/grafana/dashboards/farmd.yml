# SPDX-License-Identifier: Apache-2.0
apiVersion: 1
providers:
  - name: farmd
    type: file
    options:
      path: /usr/share/farmd/monitoring
