# SPDX-License-Identifier: Apache-2.0
"""Shell functions that publish small real packages in the local repository `./repository`.

`publish NAME VERSION FILE [DEPENDENCY]`: the package's one file holds its version. In /etc it is a configuration file.
`install_packages NAME...` installs the newest versions.
"""

APT_FUNCTIONS = r"""
mkdir -p repository; echo "deb [trusted=yes] file:$PWD/repository ./" >/etc/apt/sources.list
publish() {
    rm -rf package; mkdir -p -m 755 package/DEBIAN "package$(dirname "$3")"; echo $2 >"package$3"
    printf '%s\n' "Package: $1" "Version: $2" "Architecture: all" "Maintainer: nobody" "Description: a sample" \
        ${4:+"Depends: $4"} >package/DEBIAN/control
    case $3 in /etc/*) echo "$3" >package/DEBIAN/conffiles ;; esac
    dpkg-deb --root-owner-group --build package repository/$1_$2.deb >/dev/null
    printf '%s\n' "$(cat package/DEBIAN/control)" "Filename: ./$1_$2.deb" "Size: $(stat -c %s repository/$1_$2.deb)" \
        "SHA256: $(sha256sum <repository/$1_$2.deb | cut -c -64)" "" >>repository/Packages
    rm -f /var/lib/apt/lists/*Packages*  # apt knows a new index only by its second.
}
install_packages() { apt-get update && apt-get -y install "$@"; }
"""
DNF_FUNCTIONS = r"""
mkdir -p repository /etc/yum.repos.d
printf '%s\n' [samples] "baseurl=file://$PWD/repository" gpgcheck=0 >/etc/yum.repos.d/samples.repo
publish() {
    case $3 in /etc/*) kind='%config(noreplace)' ;; *) kind= ;; esac
    printf '%s\n' "Name: $1" "Version: $2" "Release: 1" "Summary: a sample" "License: none" "BuildArch: noarch" \
        ${4:+"Requires: $4"} %description "a sample" %install "mkdir -p '%{buildroot}$(dirname "$3")'" \
        "echo $2 >'%{buildroot}$3'" %files "$kind \"$3\"" >sample.spec
    rpmbuild --quiet -bb --define "_topdir $PWD/rpmbuild" --define "_rpmdir $PWD/repository" sample.spec
    createrepo_c --quiet repository
}
install_packages() { dnf -y install "$@"; }
"""
