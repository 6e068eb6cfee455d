# SPDX-License-Identifier: Apache-2.0
"""Definitions of guests, in the form in which libvirt prints them."""

from xml.sax.saxutils import quoteattr

FOLDER = "/images/farmd-win"
ORDINARY = """
<emulator>/usr/bin/qemu-system-x86_64</emulator>
<disk type='file' device='cdrom'><driver name='qemu'/><source index='3'/><target dev='sda'/><readonly/></disk>
<disk type='file' device='floppy'><source index='4'/><target dev='fda'/></disk>
<controller type='pci' model='pcie-root-port'><model name='pcie-root-port'/><target chassis='1'/></controller>
<interface type='network'>
  <mac address='52:54:00:00:00:01'/><source network='default' bridge='virbr0'/><target dev='vnet0'/>
  <model type='e1000e'/><link state='up'/><alias name='net0'/><address type='pci'/>
</interface>
<serial type='pty'><source path='/dev/pts/1'/><target type='isa-serial'><model name='isa-serial'/></target></serial>
<console type='pty' tty='/dev/pts/1'><source path='/dev/pts/1'/><target type='serial'/></console>
<channel type='unix'><source mode='bind' path='/run/libvirt/qemu/channel/1-win/agent'/><target type='virtio'/></channel>
<channel type='spicevmc'><target type='virtio' name='com.redhat.spice.0'/></channel>
<input type='tablet' bus='usb'/><sound model='ich9'/><audio id='1' type='spice'/><video><model type='qxl'/></video>
<graphics type='spice' autoport='yes'><listen type='address'/><image compression='off'/></graphics>
<redirdev bus='usb' type='spicevmc'/><watchdog model='itco' action='reset'/><memballoon model='virtio'/>
<rng model='virtio'><backend model='random'>/dev/urandom</backend></rng>
"""
"""What virt-manager gives a desktop, as it runs after its media were ejected."""


def disk(path, target="vda", kind="raw"):
    return f"<disk type='file'><driver type='{kind}'/><source file='{path}'/><target dev='{target}'/></disk>"


def arguments(*words):
    """Return QEMU's own arguments `words` as an element."""
    return f"<qemu:commandline>{''.join(f'<qemu:arg value={quoteattr(word)}/>' for word in words)}</qemu:commandline>"


def guest(devices="", top="", system_disk=disk(f"{FOLDER}/win.raw")):  # noqa: B008
    namespace = "xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'"
    return f"<domain {namespace}><name>win</name><uuid>u</uuid>{top}<devices>{system_disk}{devices}</devices></domain>"
