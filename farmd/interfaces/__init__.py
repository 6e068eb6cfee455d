# SPDX-License-Identifier: Apache-2.0
"""What people use: farmctl, the console, farm-web and the doctor. They reach farmd only by its API."""
