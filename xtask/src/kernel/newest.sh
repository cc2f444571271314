# Unpacks here what the package $1 of Debian's newest backports stands for. This machine's own lists of packages stay as they are.
set -eu
apt-get --quiet=2 update
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | head -n 1)
mkdir -p apt/partial
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror trixie-backports main" > sources.list
cat > apt.conf <<END
Dir::Etc::SourceList "$PWD/sources.list"; Dir::Etc::SourceParts "-";
Dir::State::Lists "$PWD/apt"; Dir::Cache "$PWD/apt"; APT::Sandbox::User "root";
END
apt-get -c apt.conf --quiet=2 update
apt-cache -c apt.conf depends --recurse --important "$1" | grep '^linux-.*-amd64$' | xargs apt-get -c apt.conf --quiet=2 download
for package in *.deb; do dpkg-deb --extract "$package" .; done
mv usr/lib lib
release=$(ls lib/modules)
mkdir -p boot
[ -e "boot/vmlinuz-$release" ] || cp "lib/modules/$release/vmlinuz" "boot/vmlinuz-$release"
rm -r apt apt.conf sources.list ./*.deb
