/* One host's view of a shared folder, with the habits of an NFS client.
 *
 *     netfs FOLDER FAULTS SECONDS MOUNTPOINT
 *
 * A name that was missing stays missing until its folder is checked again: after SECONDS (acdirmin in nfs(5)),
 * or when this host lists or changes that folder. Listings and opened files are always fresh. There are no
 * locks. Not modelled: ESTALE and stale attributes.
 *
 * A file in the folder FAULTS switches a fault on:
 *
 *     hang    every call waits, as on a hard mount whose server is away
 *     eio     every call fails with EIO, as on a soft mount
 *     quota   writes and new folders fail with EDQUOT, and no space is reported free
 */
#define FUSE_USE_VERSION 31
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fuse.h>
#include <search.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

typedef struct fuse_file_info File;
typedef struct {
  char *path;
  double checked; /* time at which the missing names were last forgotten */
  void *missing;  /* tree of paths */
} Folder;

static int root, faults;
static double cache_seconds;
static void *folders; /* tree of Folder; needs no lock, since one thread serves all calls */

#define AT(path) root, (path)[1] ? (path) + 1 : "."
#define RESULT(call) ((call) < 0 ? -errno : 0)
/* The call is made only when the server answers. */
#define REMOTE(call) (is_away() ? -EIO : RESULT(call))

static int has_fault(const char *name) { return faccessat(faults, name, F_OK, 0) == 0; }

static int is_away(void) {
  while (has_fault("hang")) usleep(100000);
  return has_fault("eio");
}

/* The cache of missing names */

static int compare_folders(const void *a, const void *b) {
  return strcmp(((const Folder *)a)->path, ((const Folder *)b)->path);
}

static int compare_paths(const void *a, const void *b) { return strcmp(a, b); }

static double now(void) {
  struct timespec time;
  clock_gettime(CLOCK_MONOTONIC, &time);
  return time.tv_sec + time.tv_nsec / 1e9;
}

static Folder *find_folder(const char *path, size_t length, int refresh) {
  Folder key = {strndup(path, length), 0, NULL};
  Folder **found = tfind(&key, &folders, compare_folders);
  if (found) free(key.path);
  else found = tsearch(memcpy(malloc(sizeof key), &key, sizeof key), &folders, compare_folders);
  Folder *folder = *found;
  if (refresh || now() > folder->checked + cache_seconds) {
    tdestroy(folder->missing, free);
    folder->missing = NULL;
    folder->checked = now();
  }
  return folder;
}

static Folder *find_parent(const char *path, int refresh) {
  return find_folder(path, strrchr(path, '/') - path, refresh);
}

static int changed(const char *path, int result) {
  find_parent(path, 1);
  return result;
}

/* This program runs as root, so a new file is handed to the caller. */
static int created(const char *path, int result) {
  struct fuse_context *caller = fuse_get_context();
  if (result == 0) result = RESULT(fchownat(AT(path), caller->uid, caller->gid, AT_SYMLINK_NOFOLLOW));
  return changed(path, result);
}

/* The calls of the file system */

static int on_getattr(const char *path, struct stat *status, File *file) {
  if (file) return REMOTE(fstat(file->fh, status));
  if (is_away()) return -EIO;
  Folder *folder = find_parent(path, 0);
  if (tfind(path, &folder->missing, compare_paths)) return -ENOENT;
  int result = RESULT(fstatat(AT(path), status, AT_SYMLINK_NOFOLLOW));
  if (result == -ENOENT) tsearch(strdup(path), &folder->missing, compare_paths);
  return result;
}

static int on_readdir(const char *path, void *out, fuse_fill_dir_t fill, off_t, File *, enum fuse_readdir_flags) {
  int descriptor = -1;
  int result = REMOTE(descriptor = openat(AT(path), O_RDONLY | O_DIRECTORY));
  if (result) return result;
  find_folder(path, path[1] ? strlen(path) : 0, 1);
  DIR *listing = fdopendir(descriptor);
  for (struct dirent *entry; (entry = readdir(listing));) fill(out, entry->d_name, NULL, 0, 0);
  return RESULT(closedir(listing));
}

static int on_open(const char *path, File *file) { return REMOTE((int)(file->fh = openat(AT(path), file->flags))); }

static int on_create(const char *path, mode_t mode, File *file) {
  return created(path, REMOTE((int)(file->fh = openat(AT(path), file->flags, mode))));
}

static int on_read(const char *, char *to, size_t size, off_t offset, File *file) {
  int count = 0;
  return REMOTE(count = pread(file->fh, to, size, offset)) ?: count;
}

static int on_write(const char *, const char *from, size_t size, off_t offset, File *file) {
  int count = 0;
  if (has_fault("quota")) return -EDQUOT;
  return REMOTE(count = pwrite(file->fh, from, size, offset)) ?: count;
}

static int on_readlink(const char *path, char *to, size_t size) {
  int count = 0;
  int result = REMOTE(count = readlinkat(AT(path), to, size - 1));
  if (result == 0) to[count] = 0;
  return result;
}

static int on_truncate(const char *path, off_t size, File *file) {
  if (file) return REMOTE(ftruncate(file->fh, size));
  int descriptor = -1;
  int result = REMOTE(descriptor = openat(AT(path), O_WRONLY));
  if (result) return result;
  result = RESULT(ftruncate(descriptor, size));
  close(descriptor);
  return result;
}

static int on_mkdir(const char *path, mode_t mode) {
  return has_fault("quota") ? -EDQUOT : created(path, REMOTE(mkdirat(AT(path), mode)));
}

static int on_statfs(const char *, struct statvfs *status) {
  int result = REMOTE(fstatvfs(root, status));
  if (has_fault("quota")) status->f_bfree = status->f_bavail = 0;
  return result;
}

static int on_release(const char *, File *file) { return RESULT(close(file->fh)); }
static int on_symlink(const char *target, const char *path) { return created(path, REMOTE(symlinkat(target, AT(path)))); }
static int on_link(const char *old, const char *path) { return changed(path, REMOTE(linkat(AT(old), AT(path), 0))); }
static int on_unlink(const char *path) { return changed(path, REMOTE(unlinkat(AT(path), 0))); }
static int on_rmdir(const char *path) { return changed(path, REMOTE(unlinkat(AT(path), AT_REMOVEDIR))); }
static int on_chmod(const char *path, mode_t mode, File *) { return REMOTE(fchmodat(AT(path), mode, 0)); }
static int on_lock(const char *, File *, int, struct flock *range) { return range->l_type == F_UNLCK ? 0 : -ENOLCK; }
static int on_flock(const char *, File *, int) { return -ENOLCK; }

static int on_rename(const char *old, const char *path, unsigned flags) {
  return flags ? -EINVAL : changed(path, REMOTE(renameat(AT(old), AT(path)))); /* NFS knows no flags either */
}

static int on_utimens(const char *path, const struct timespec times[2], File *) {
  return REMOTE(utimensat(AT(path), times, AT_SYMLINK_NOFOLLOW));
}

static void *on_init(struct fuse_conn_info *, struct fuse_config *config) {
  config->use_ino = 1;
  config->entry_timeout = config->attr_timeout = config->negative_timeout = 0; /* the only cache is the one above */
  return NULL;
}

int main(int count, char **words) {
  if (count != 5) {
    fputs("usage: netfs FOLDER FAULTS SECONDS MOUNTPOINT\n", stderr);
    return 2;
  }
  root = open(words[1], O_RDONLY | O_DIRECTORY);
  faults = open(words[2], O_RDONLY | O_DIRECTORY);
  if (root < 0 || faults < 0) {
    perror(root < 0 ? words[1] : words[2]);
    return 1;
  }
  cache_seconds = atof(words[3]);
  umask(0); /* the kernel has applied the caller's */
  struct fuse_operations operations = {
      .getattr = on_getattr, .readdir = on_readdir, .open = on_open, .create = on_create, .read = on_read,
      .write = on_write, .readlink = on_readlink, .truncate = on_truncate, .release = on_release, .mkdir = on_mkdir,
      .symlink = on_symlink, .link = on_link, .rename = on_rename, .unlink = on_unlink, .rmdir = on_rmdir,
      .chmod = on_chmod, .utimens = on_utimens, .statfs = on_statfs, .lock = on_lock, .flock = on_flock,
      .init = on_init};
  char *arguments[] = {words[0], "-s", "-oallow_other,default_permissions", words[4]};
  return fuse_main(4, arguments, &operations, NULL);
}
