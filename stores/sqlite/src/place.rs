//! Checks where the file is. WAL mode requires that all processes run on one host, and see the same
//! files beside it.
//! <https://www.sqlite.org/wal.html>

#[cfg(not(target_os = "linux"))]
pub(crate) use elsewhere::*;
#[cfg(target_os = "linux")]
pub(crate) use linux::*;

#[cfg(not(target_os = "linux"))]
mod elsewhere {
    use std::path::Path;

    use tenure_client::engine::StoreError;

    pub(crate) fn refuse_network(_: &Path) -> Result<(), StoreError> {
        Ok(())
    }

    pub(crate) fn is_mounted_alone(_: &Path) -> bool {
        false
    }
}

#[cfg(target_os = "linux")]
mod linux {
    use std::fs;
    use std::path::Path;

    use rustix::fs::{
        AtFlags, CWD, StatxAttributes, StatxFlags, major, minor, stat, statfs, statx,
    };
    use tenure_client::StoreFault;
    use tenure_client::engine::StoreError;

    /// NFS, SMB, SMB2, CIFS, 9P, AFS, Ceph.
    const NETWORK: [u64; 7] = [
        0x6969,
        0x517b,
        0xfe53_4d42,
        0xff53_4d42,
        0x0102_1997,
        0x5346_414f,
        0x00c3_6400,
    ];
    const FUSE: u64 = 0x6573_5546;
    /// Other types of FUSE can be local, as for rootless containers and encrypted homes.
    const REMOTE_FUSE: [&str; 8] = [
        "sshfs",
        "glusterfs",
        "s3fs",
        "rclone",
        "gcsfuse",
        "juicefs",
        "ceph-fuse",
        "seaweedfs",
    ];

    /// Fails if the file is, or would be created, on a file system that is known to be remote.
    pub(crate) fn refuse_network(path: &Path) -> Result<(), StoreError> {
        let found = path
            .ancestors()
            .find_map(|it| statfs(it).ok().zip(stat(it).ok()));
        // The width of `f_type` depends on the platform. All known values fit into 32 bits.
        let is_remote =
            found.is_some_and(|(system, file)| match system.f_type as u64 & 0xffff_ffff {
                FUSE => {
                    let mounts = fs::read("/proc/self/mountinfo").unwrap_or_default();
                    let device = format!("{}:{}", major(file.st_dev), minor(file.st_dev));
                    is_remote_fuse(&String::from_utf8_lossy(&mounts), &device)
                }
                kind => NETWORK.contains(&kind),
            });
        if is_remote {
            return Err(StoreError::new(
                StoreFault::Unusable,
                "use a path on a local disk: on a network file system, other machines would not see \
                 the locks",
            ));
        }
        Ok(())
    }

    /// The third field of a mount is its device, and its type follows a dash.
    fn is_remote_fuse(mounts: &str, device: &str) -> bool {
        let mount = mounts
            .lines()
            .find(|line| line.split(' ').nth(2) == Some(device));
        let kind = mount.and_then(|line| line.split_once(" - fuse.")?.1.split(' ').next());
        kind.is_some_and(|kind| REMOTE_FUSE.contains(&kind))
    }

    /// Returns whether the file is mounted without its folder. Linux reports this since 5.8.
    pub(crate) fn is_mounted_alone(path: &Path) -> bool {
        let status = statx(CWD, path, AtFlags::empty(), StatxFlags::empty());
        status.is_ok_and(|status| status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        #[test]
        fn only_known_remote_types_of_fuse_are_refused() {
            let mounts = "\
                40 25 0:41 / /mnt/far rw,nosuid shared:2 - fuse.sshfs me@far:/ rw,user_id=0\n\
                41 25 0:42 / /home/me rw - fuse.gocryptfs /home/.me rw\n\
                42 25 0:43 / /mnt/fuse.sshfs rw - virtiofs share rw\n\
                43 25 0:44 / / rw - fuse.fuse-overlayfs fuse-overlayfs rw\n";
            let devices = ["0:41", "0:42", "0:43", "0:44", "0:4"];
            let refused = devices.map(|device| is_remote_fuse(mounts, device));
            assert_eq!(refused, [true, false, false, false, false]);
        }
    }
}
